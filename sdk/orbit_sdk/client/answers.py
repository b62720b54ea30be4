"""Builds the verifiers, which check that a response matches its request.

`requested` has the values that the returned objects must have, by attribute name.
"""

from collections.abc import Callable, Generator
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from orbit_sdk.contract.idempotency_keys import repeating_task_of
from orbit_sdk.contract.limits import PAGE_LIMIT_MAX, PAGE_LIMIT_MIN
from orbit_sdk.encoding.wire import Answer, Call, Query, get, long_poll, query_of
from orbit_sdk.errors import InvalidRequest, UnverifiableResponse
from orbit_sdk.models.events import Event, EventPage
from orbit_sdk.models.tasks import Accepted, Receipt, Task

CREATED = (201,)
OK_OR_CREATED = (200, 201)


def one[T](kind: type[T], member: str, **requested: Any) -> Callable[[Answer], T]:
    """Return a verifier that reads the response's `member` as an object of the type `kind`."""
    return lambda answer: _checked(answer.member(member, kind), member, _with_task_id(answer, requested))


def _with_task_id(answer: Answer, requested: dict[str, Any]) -> dict[str, Any]:
    """Return `requested` with the task's ID in place of its reference, because the returned objects have the ID.

    If a request names a task by its reference, the member `resolved` of the response has both.
    """
    resolved = answer.member("resolved", dict[str, str] | None)
    if resolved is None:
        return requested
    reference, task_id = resolved.get("reference"), resolved.get("task_id")
    return {name: task_id if value == reference else value for name, value in requested.items()}


def _checked[T](model: T, what: str, requested: dict[str, Any]) -> T:
    for name, value in requested.items():
        if getattr(model, name) != value:
            reason = f"the {name} of the {what} is {getattr(model, name)}, but {value} was requested"
            raise UnverifiableResponse(reason)
    return model


def any_object(answer: Answer) -> None:
    answer.member("", Any)  # This checks only that the data is an object, because `Any` accepts a missing member.


def accepted(key: str, **requested: Any) -> Callable[[Answer], Accepted]:
    """Return a verifier for the response to a submission with the idempotency key `key`."""

    def verify(answer: Answer) -> Accepted:
        returned_key = answer.member("idempotency_key", str | None)  # The API declares it optional.
        if returned_key not in (None, key):
            raise UnverifiableResponse("the receipt belongs to another idempotency key")
        receipt: Receipt = answer.member("receipt", Receipt)
        task: Task | None = answer.member("task", Task | None)
        # Each attempt of a workflow or parent repeats its calls, and gets the tasks that were submitted first. Their
        # queue may differ from the one that is requested now, so `requested` is not checked.
        required = {} if receipt.deduplicated and repeating_task_of(key) else requested
        if "queue_id" in required:
            _checked(receipt, "receipt", {"queue_id": required["queue_id"]})
        # The member `task` may be null, but it must be present.
        if receipt.deduplicated != (answer.status == 200) or "task" not in answer.data:
            raise UnverifiableResponse("the receipt, the status and the task are inconsistent")
        if task is not None:
            expected = {"task_id": receipt.task_id, "queue_id": receipt.queue_id, **_with_task_id(answer, required)}
            _checked(task, "task", expected)
        return Accepted(receipt=receipt, task=task, request_id=answer.request_id)

    return verify


@dataclass(frozen=True)
class Page[T]:
    items: tuple[T, ...]
    next_call: Call[Page[T]] | None


def page[T](
    path: str, kind: type[T], size: int | None, cursor: str | None = None, query: Query = (), **requested: Any
) -> Call[Page[T]]:
    if size is not None and not PAGE_LIMIT_MIN <= size <= PAGE_LIMIT_MAX:
        raise InvalidRequest("page_size", f"must be {PAGE_LIMIT_MIN} to {PAGE_LIMIT_MAX}")

    def verify(answer: Answer) -> Page[T]:
        items = answer.member("items", tuple[kind, ...])  # type: ignore[valid-type]
        expected = _with_task_id(answer, requested)
        for item in items:
            _checked(item, "item", expected)
        next_cursor = answer.member("next_cursor", str | None)
        return Page(items, None if next_cursor is None else page(path, kind, size, next_cursor, query, **requested))

    return get(path, verify, query + query_of(limit=size, cursor=cursor))


def all_items[T](call: Call[Page[T]] | None) -> Generator[Call[Page[T]], Page[T], list[T]]:
    """Return a script that reads every page."""
    items: list[T] = []
    while call is not None:
        next_page = yield call
        items += next_page.items
        call = next_page.next_call
    return items


def events(after: str | None, limit: int | None, wait_ms: int | None) -> Call[EventPage]:
    def verify(answer: Answer) -> EventPage:
        items, read_at = answer.member("items", tuple[Event, ...]), answer.member("read_at", datetime | None)
        return EventPage(items, answer.member("next_cursor", str), read_at)

    return long_poll("/v1/events", verify, wait_ms, after=after, limit=limit)


def feed(after: str | None, wait_ms: int) -> Call[Page[Event]]:
    """Return the first call of the event feed, in which every page has a next one."""
    call = events(after, limit=None, wait_ms=wait_ms)

    def verify(answer: Answer) -> Page[Event]:
        event_page = call.verify(answer)
        return Page(event_page.items, feed(event_page.next_cursor, wait_ms))

    return Call(call.request, verify)
