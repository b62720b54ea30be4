"""Sorts a page of `find_results` by the time of the calls, and finds where the next page begins.

Two orders matter. *Orbit's order* is that in which it accepted the tasks, and pages are cut from it. *Call order* is
that of the `enqueue()` calls, and the user sees each page in it. They differ if one call overtakes another in the
outbox. Both put the newest first.

The user asks for the next page with the id of the last result shown. After sorting, that may not be the page's last
result in Orbit's order. The first pages are then read again, to find where that page really ended.
"""

from collections.abc import Callable, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, NamedTuple

from orbit_sdk.contrib.django.results.building import GENERATED_KEY_PREFIX
from orbit_sdk.contrib.django.results.result import OrbitTaskResult

if TYPE_CHECKING:
    from orbit_sdk.contrib.django.models import OutboxEntry

REREAD_RESULTS_MAX = 400  # The search for a page's end stops after about this many results.
CallKey = tuple[datetime, datetime, int]  # sorts calls by time; see `call_key`


class Listed(NamedTuple):
    """A result, with the values by which it is sorted."""

    created_at: datetime  # of the task in Orbit, or of the outbox entry if Orbit has no task
    result: OrbitTaskResult
    call_key: CallKey | None  # None for a task without an outbox entry


# `read_after(result_id, limit)` returns the results that follow that one in Orbit's order. None starts at the newest.
ReadAfter = Callable[[str | None, int], list[Listed]]


def call_key(entry: "OutboxEntry | None") -> CallKey | None:
    """Return the entry's sort key in call order.

    The entries of one `enqueue_many()` have the same `created_at`, so the due time and the ID break the tie. Entries
    with generated idempotency keys are inserted in call order, so their IDs decide. If the project chose the keys, only
    the due times are in call order, so the ID is replaced with 0.
    """
    if entry is None:
        return None
    entry_id = entry.pk if entry.key.startswith(GENERATED_KEY_PREFIX) else 0
    # A due time after `created_at` comes from a relay's retry, and says nothing about the order of the calls.
    return entry.created_at, min(entry.next_attempt_at, entry.created_at), entry_id


def page_after(
    read_after: ReadAfter, before: str | None, before_key: CallKey | None, limit: int
) -> list[OrbitTaskResult]:
    """Return the page that follows the result `before`, whose sort key is `before_key`.

    If all pages have the same `limit`, they list each result once.
    """
    page = read_after(before, limit)
    if before is None:
        return [listed.result for listed in _in_call_order(page)]

    # This page may have a result whose call was later than that of `before`. Sorting may have shown that result above
    # `before` on the previous page, so the page must begin after the previous page's real end. The previous page
    # included `before`, so it can have shown at most `limit - 1` of these results.
    if _has_later_call(page[: limit - 1], before_key):
        previous_end = _find_last_read_id(read_after, before, limit)
        if previous_end != before:
            page = read_after(previous_end, limit)

    shown = _in_call_order(page)
    # The user will continue from the last result shown. Check that `_find_last_read_id` can get from it to the real end.
    if page and shown[-1] is not page[-1]:
        real_end = page[-1]
        next_starts_after = _find_last_read_id(read_after, shown[-1].result.id, limit)
        if next_starts_after != real_end.result.id:  # The next page would repeat results, so the real end stays last.
            shown = [*_in_call_order(page[:-1]), real_end]
    return [listed.result for listed in shown]


def _in_call_order(page: Sequence[Listed]) -> list[Listed]:
    """Sort newest first. A task without an entry, such as a child, stays above the calls accepted before it."""
    # Each key is wrapped in a tuple, so that the empty tuple can stand for "before every call".
    keys: list[tuple[CallKey, ...]] = []
    latest_key: tuple[CallKey, ...] = ()
    for listed in reversed(page):
        key = latest_key if listed.call_key is None else (listed.call_key,)
        latest_key = max(latest_key, key)
        keys.append(key)
    pairs = sorted(zip(reversed(keys), page, strict=True), key=lambda pair: pair[0], reverse=True)
    return [listed for _, listed in pairs]


def _has_later_call(page: Sequence[Listed], call: CallKey | None) -> bool:
    return call is not None and any(listed.call_key is not None and listed.call_key > call for listed in page)


def _find_last_read_id(read_after: ReadAfter, last_shown_id: str, limit: int) -> str:
    """Find the page that shows `last_shown_id` last, and return the id of its last result in Orbit's order.

    Only the first pages are searched. If none of them fits, it returns `last_shown_id`.
    """
    results = read_after(None, limit)
    requested_count = limit
    while len(results) == requested_count and requested_count < REREAD_RESULTS_MAX:
        if any(listed.result.id == last_shown_id for listed in results):
            break
        results += read_after(results[-1].result.id, requested_count)
        requested_count *= 2  # the total so far, because each read asks for as many as all earlier ones

    for start in range(0, len(results), limit):
        page = results[start : start + limit]
        if _in_call_order(page)[-1].result.id == last_shown_id:
            return page[-1].result.id
    return last_shown_id
