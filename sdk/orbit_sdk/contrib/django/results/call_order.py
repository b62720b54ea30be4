"""Puts a page of results in the order of their calls, and finds where the next page begins.

Orbit lists tasks in the order in which it accepted them, and a call can overtake another in the outbox. A page is a
part of Orbit's list, sorted afterwards. Its last result may therefore not be the one after which that list continues.
"""

from collections.abc import Callable, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, NamedTuple

from orbit_sdk.contrib.django.results.building import GENERATED_KEY_PREFIX
from orbit_sdk.contrib.django.results.result import OrbitTaskResult

if TYPE_CHECKING:
    from orbit_sdk.contrib.django.models import OutboxEntry

REREAD_RESULTS_MAX = 400
CallKey = tuple[datetime, datetime, int]


class Listed(NamedTuple):
    created_at: datetime  # of the task, or of the entry if there is none
    result: OrbitTaskResult
    call: CallKey | None


# Returns up to a number of results in Orbit's order, after the one with the given id.
Read = Callable[[str | None, int], list[Listed]]


def call_key(entry: "OutboxEntry | None") -> CallKey | None:
    """Return the entry's position among the calls.

    The entries of one `enqueue_many()` share their time. With chosen keys, their due times have the order of the calls,
    and their IDs do not.
    """
    if entry is None:
        return None
    entry_id = entry.pk if entry.key.startswith(GENERATED_KEY_PREFIX) else 0
    return entry.created_at, min(entry.next_attempt_at, entry.created_at), entry_id


def page_after(read: Read, before: str | None, before_call: CallKey | None, limit: int) -> list[OrbitTaskResult]:
    """Return the page that follows the result `before`. Pages of the same length list each result once."""
    page = read(before, limit)
    # The previous page may have had a later call that Orbit accepted earlier.
    if before is not None and _has_later_call(page[: limit - 1], before_call):
        end = _end_of_page(read, before, limit)
        if end != before:
            page = read(end, limit)
    ordered = _by_call(page)
    if before is not None and page and ordered[-1] is not page[-1]:
        last = page[-1]
        if _end_of_page(read, ordered[-1].result.id, limit) != last.result.id:  # The next page would repeat results.
            ordered = [*_by_call(page[:-1]), last]
    return [listed.result for listed in ordered]


def _by_call(page: Sequence[Listed]) -> list[Listed]:
    """Sort newest first. A task without an entry, such as a child, stays above the calls accepted before it."""
    keys: list[tuple[CallKey, ...]] = []
    latest: tuple[CallKey, ...] = ()
    for listed in reversed(page):
        key = latest if listed.call is None else (listed.call,)
        latest = max(latest, key)
        keys.append(key)
    pairs = sorted(zip(reversed(keys), page, strict=True), key=lambda pair: pair[0], reverse=True)
    return [listed for _, listed in pairs]


def _has_later_call(page: Sequence[Listed], call: CallKey | None) -> bool:
    return call is not None and any(listed.call is not None and listed.call > call for listed in page)


def _end_of_page(read: Read, last_id: str, limit: int) -> str:
    """Return the id after which Orbit's list continues, if one of the first pages shows this result last."""
    listed = read(None, limit)
    count = limit
    while len(listed) == count and last_id not in (each.result.id for each in listed) and count < REREAD_RESULTS_MAX:
        listed += read(listed[-1].result.id, count)
        count *= 2
    for first in range(0, len(listed), limit):
        page = listed[first : first + limit]
        if _by_call(page)[-1].result.id == last_id:
            return page[-1].result.id
    return last_id
