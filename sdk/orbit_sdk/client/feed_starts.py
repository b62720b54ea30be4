"""Turns `after="now"` into a fixed start, so that a listener misses nothing between its call and its loop.

An iterator sends no request until its first item is needed, and "now" would then be too late. The blocking client
therefore asks for the start at once. The async client cannot, so it later converts its call's time to the server's.
"""

from collections.abc import Callable
from datetime import UTC, timedelta

from orbit_sdk.client import answers
from orbit_sdk.client.repeating import Script, until_answered
from orbit_sdk.models.events import EventPage

NOW = "now"


def read_now(was_closed: Callable[[], bool]) -> Script[EventPage]:
    return until_answered(answers.events(NOW, limit=1, wait_ms=None), was_closed)


def time_before(page: EventPage, seconds: float) -> str:
    """Return the start that lies `seconds` before the page of `read_now` was read.

    The in-memory Orbit reports no time, so its cursor is returned.
    """
    if page.read_at is None:
        return page.next_cursor
    return f"{page.read_at.astimezone(UTC) - timedelta(seconds=seconds):%Y-%m-%dT%H:%M:%S.%f}Z"
