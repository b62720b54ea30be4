"""Sorts a page of `find_results` by the time of the `enqueue()` calls, and finds where the next page begins.

Results are read in the order of acceptance and shown in the order of the calls, both newest first. Suppose that A, B
and C are enqueued, and C overtakes B in the outbox. A page of two is read as [B, C] and shown as [C, B], so the user
asks for the page after B. Reading on from B would list C again, so the first page is read once more to find its end.
"""

from collections import deque
from collections.abc import Callable, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, NamedTuple

from orbit_sdk.contrib.django.results.building import GENERATED_KEY_PREFIX
from orbit_sdk.contrib.django.results.result import OrbitTaskResult

if TYPE_CHECKING:
    from orbit_sdk.contrib.django.models import OutboxEntry

REREAD_RESULTS_MAX = 400


class CallKey(NamedTuple):
    """Sorts outbox entries in the order of their calls, oldest first."""

    created_at: datetime
    # The entries of one `enqueue_many()` have the same `created_at`, so these two break the tie.
    due_at: datetime
    entry_id: int


class Listed(NamedTuple):
    created_at: datetime  # of the task in Orbit, or of the outbox entry if Orbit has no task
    result: OrbitTaskResult
    call_key: CallKey | None  # None for a task without an outbox entry, such as a child


# `read_after(result_id, limit)` returns the results that follow that one, unsorted. None starts at the newest.
ReadAfter = Callable[[str | None, int], list[Listed]]


def page_after(
    read_after: ReadAfter, before: str | None, before_key: CallKey | None, limit: int
) -> list[OrbitTaskResult]:
    """Return the page after the result `before`. Pages with the same `limit` list each result once."""
    if before is None:
        sorted_page = _in_call_order(read_after(None, limit))
    else:
        page = _read_next_page(read_after, before, before_key, limit)
        sorted_page = _in_call_order(page)
        if not _can_continue_after(read_after, page, sorted_page, limit):
            # The last result read stays last, so that the next page can simply read on from it.
            sorted_page = [*_in_call_order(page[:-1]), page[-1]]
    return [listed.result for listed in sorted_page]


def call_key(entry: OutboxEntry | None) -> CallKey | None:
    if entry is None:
        return None
    # A due time after `created_at` comes from a relay's retry, and says nothing about the order of the calls.
    due_at = min(entry.next_attempt_at, entry.created_at)
    # `enqueue_many()` may reorder the inserts of entries whose keys the project chose, so their IDs say nothing.
    is_inserted_in_call_order = entry.key.startswith(GENERATED_KEY_PREFIX)
    entry_id = entry.pk if is_inserted_in_call_order else 0
    return CallKey(entry.created_at, due_at, entry_id)


def _read_next_page(
    read_after: ReadAfter, last_shown_id: str, last_shown_key: CallKey | None, limit: int
) -> list[Listed]:
    page = read_after(last_shown_id, limit)
    # The previous page can have shown only later calls than its last one, and at most `limit - 1` of them.
    may_repeat_results = _has_later_call(page[: limit - 1], last_shown_key)
    if not may_repeat_results:
        return page

    last_read_id = _find_last_read_id(read_after, last_shown_id, limit)
    if last_read_id == last_shown_id:
        return page
    return read_after(last_read_id, limit)


def _can_continue_after(read_after: ReadAfter, page: list[Listed], shown: list[Listed], limit: int) -> bool:
    """Whether the user's request for the next page would continue at the right place.

    The next request names the last of `shown`. If that is not the last of `page`, it must find this page again.
    """
    if not page or shown[-1] is page[-1]:
        return True
    return _find_last_read_id(read_after, shown[-1].result.id, limit) == page[-1].result.id


def _has_later_call(results: Sequence[Listed], key: CallKey | None) -> bool:
    if key is None:
        return False
    return any(listed.call_key is not None and listed.call_key > key for listed in results)


def _find_last_read_id(read_after: ReadAfter, last_shown_id: str, limit: int) -> str:
    """Return the id that was read last for the page that ends with `last_shown_id`, if it is among the first pages."""
    results = _read_first_pages(read_after, last_shown_id, limit)
    for start in range(0, len(results), limit):
        page = results[start : start + limit]
        sorted_page = _in_call_order(page)
        if sorted_page[-1].result.id == last_shown_id:
            return page[-1].result.id
    return last_shown_id


def _read_first_pages(read_after: ReadAfter, wanted_id: str, limit: int) -> list[Listed]:
    results = read_after(None, limit)
    requested_count = limit
    while requested_count < REREAD_RESULTS_MAX:
        may_have_more = len(results) == requested_count
        if not may_have_more or any(listed.result.id == wanted_id for listed in results):
            break
        results += read_after(results[-1].result.id, requested_count)
        requested_count *= 2
    return results


def _in_call_order(page: Sequence[Listed]) -> list[Listed]:
    """Sort a page by the time of the calls, newest first.

    A task without a call key borrows the newest key of the calls accepted before it, and so stays above them.
    """
    with_keys: deque[tuple[CallKey, Listed]] = deque()
    at_the_end: deque[Listed] = deque()
    newest_key = None
    for listed in reversed(page):  # in the order of acceptance, oldest first
        if listed.call_key is not None:
            with_keys.appendleft((listed.call_key, listed))
            if newest_key is None or listed.call_key > newest_key:
                newest_key = listed.call_key
        elif newest_key is not None:
            with_keys.appendleft((newest_key, listed))
        else:
            at_the_end.appendleft(listed)

    newest_first = sorted(with_keys, key=lambda pair: pair[0], reverse=True)
    return [listed for _, listed in newest_first] + list(at_the_end)
