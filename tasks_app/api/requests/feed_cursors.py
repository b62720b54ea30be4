"""Converts between places in a namespace's event feed and their cursors.

The feed is ordered by *position*, a number that each event gets some time after its commit. A reader's `Place` is the
position after which it continues. A place can also have a time `since`, and the reader then skips older events.

A cursor stores one of three values:

- a position, such as 42;
- the text `position:since`, for a place that has a `since`;
- an event's id, if the event had no position yet when a client saw it among its task's events.
"""

import re
from typing import Final

from tasks_app.api.requests.cursors import sign_cursor, unsign_cursor
from tasks_app.domain.tasks.queries import event_feed
from tasks_app.domain.tasks.queries.event_feed import Place
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import InvalidArgument
from tasks_app.limits import FEED_LOOK_BACK_MAX

NOW: Final = "now"
AFTER_DESCRIPTION: Final = (
    "The cursor of an event or a page. `now` skips the events so far, and a negative number such as `-100` keeps at "
    "least that many of the last ones. If omitted, the feed starts at the oldest retained event."
)
_NEGATIVE: Final = re.compile(r"-[0-9]+")


def feed_cursor(principal: Principal, place: Place | str) -> str:
    """Returns the cursor for a place, or for the id of an event that has no position yet."""
    if isinstance(place, str):
        return sign_cursor(_binding(principal), place)
    # A server before 1.10.0 does not know the form `position:since`, and takes it for the id of a pruned event. That
    # server then reads the feed from its start, so the client may see events again but misses none.
    return sign_cursor(_binding(principal), f"{place.position}:{place.since}" if place.since else place.position)


def feed_place(principal: Principal, after: str | None) -> Place:
    """Returns the place that the parameter `after` stands for. Raises InvalidArgument."""
    if after is None:
        # Position 0 precedes every event, so the feed starts at the oldest one that is retained.
        return Place(0)
    if after == NOW:
        return event_feed.start_now(principal.namespace_id)
    if _NEGATIVE.fullmatch(after):
        if not 1 <= -int(after) <= FEED_LOOK_BACK_MAX:
            raise InvalidArgument.field("after", f"must be a cursor, now, or from -{FEED_LOOK_BACK_MAX} to -1")
        return event_feed.start_before_end(principal.namespace_id, -int(after))
    stored = unsign_cursor(after, _binding(principal), field="after")
    if isinstance(stored, int):
        return Place(stored)
    if ":" in stored:
        return Place(*map(int, stored.split(":")))
    # The cursor has an event's id. Reading resumes after that event, and may repeat some others.
    return Place(event_feed.start_after(principal, stored))


def _binding(principal: Principal) -> list[str]:
    """Returns what a cursor is signed for, so that it is valid only for this namespace's feed."""
    return ["events", principal.namespace_id]
