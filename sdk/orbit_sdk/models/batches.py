"""Batches: up to 32 independent submissions in one request, each with its own result."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from orbit_sdk.contract.idempotency_keys import repeating_task_of
from orbit_sdk.contract.limits import BATCH_ITEMS_MAX, BATCH_ITEMS_MIN
from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.names import Id
from orbit_sdk.encoding.typed_json import Model
from orbit_sdk.encoding.wire import Answer, Refusal, check_key
from orbit_sdk.errors import BatchItemError, InvalidRequest, UnverifiableResponse
from orbit_sdk.models.tasks import Receipt, SubmitTask
from orbit_sdk.states import BatchStatus

ENQUEUED_HEADER = "Orbit-Enqueued"  # the current time, then each item's `enqueued_at`, in microseconds since the epoch
FROM_ACCEPTANCE_HEADER = "Orbit-From-Acceptance"  # the indexes of the items that have `from_acceptance`


@dataclass(frozen=True)
class BatchItem:
    """One submission in a batch. Store the key and task before sending, and retry with both unchanged.

    `enqueued_at` is when the item was stored. A bulk cancel made since then covers the item. The task's delay and
    deadline count from then, or with `from_acceptance`, from when Orbit accepts it.
    """

    key: str
    task: SubmitTask
    traceparent: str | None = field(default=None, compare=False)  #: the trace to continue, if not the current one
    enqueued_at: datetime | None = None
    from_acceptance: bool = False


@dataclass(frozen=True)
class BatchItemResult:
    """The result for the item at position `index` in the request. `receipt` is set only if it was ACCEPTED."""

    index: int
    status: BatchStatus
    receipt: Receipt | None = None
    error: BatchItemError | None = None
    key: str | None = None  #: as it was sent; a bulk replay has `source_task_id` instead
    source_task_id: str | None = None  #: of a bulk replay: the task that was replayed

    @property
    def to_repeat(self) -> bool:
        """Whether the item should be retried later with the same key and content."""
        return self.status in (BatchStatus.UNKNOWN, BatchStatus.NOT_ATTEMPTED)


@dataclass(frozen=True)
class BatchResult:
    """One result per item, in request order. Check each item: HTTP 200 does not mean that all were accepted."""

    items: tuple[BatchItemResult, ...]
    request_id: str

    def with_status(self, status: BatchStatus) -> tuple[BatchItemResult, ...]:
        """The items that have this status."""
        return tuple(item for item in self.items if item.status is status)

    @property
    def all_accepted(self) -> bool:
        """Whether every item was accepted."""
        return all(item.status is BatchStatus.ACCEPTED for item in self.items)


def batch_document(items: Sequence[BatchItem], credentials: Credentials) -> dict[str, Any]:
    if not BATCH_ITEMS_MIN <= len(items) <= BATCH_ITEMS_MAX:
        raise InvalidRequest("items", f"must be {BATCH_ITEMS_MIN} to {BATCH_ITEMS_MAX}, not {len(items)}")
    first_index: dict[str, int] = {}
    documents = []
    for index, item in enumerate(items):
        check_key(item.key, place=f"items[{index}].key")
        if first_index.setdefault(item.key, index) != index:
            raise InvalidRequest(f"items[{index}].key", f"duplicates the key of items[{first_index[item.key]}]")
        task = item.task.as_json(credentials, place=f"items[{index}].task")
        documents.append({"idempotency_key": item.key, "task": task})
    return {"items": documents}


def batch_headers(items: Sequence[BatchItem]) -> dict[str, str]:
    # The current time comes first, so that Orbit can correct a wrong clock.
    if all(item.enqueued_at is None for item in items):
        return {}
    now = datetime.now(UTC)
    times = [now, *(item.enqueued_at or now for item in items)]
    headers = {ENQUEUED_HEADER: ",".join(str(max(0, round(time.timestamp() * 1_000_000))) for time in times)}
    indexes = [str(index) for index, item in enumerate(items) if item.from_acceptance]
    if indexes:
        headers[FROM_ACCEPTANCE_HEADER] = ",".join(indexes)
    return headers


_CODE_OF_STATUS = {BatchStatus.UNKNOWN: "UNAVAILABLE", BatchStatus.NOT_ATTEMPTED: "BATCH_STOPPED"}


@dataclass(frozen=True)
class _Item(Model):
    index: int
    status: BatchStatus
    receipt: Receipt | None = None
    error: Refusal | None = None
    idempotency_key: str | None = None
    source_task_id: Id | None = None


def read_batch(
    answer: Answer, *, queue_ids: Sequence[str], keys: Sequence[str] = (), replay: bool = False
) -> BatchResult:
    """Verify a response against its request. A bulk `replay` has no keys, and a queue ID for each possible item."""
    items: list[_Item] = answer.member("items", list[_Item])
    lacks_items = len(items) < len(queue_ids) and not replay  # A bulk replay may find fewer tasks than its limit.
    if len(items) > len(queue_ids) or lacks_items:
        raise UnverifiableResponse(f"the request has {len(queue_ids)} items, but the response has {len(items)}")
    for position, (item, queue_id) in enumerate(zip(items, queue_ids, strict=False)):
        if item.index != position:
            raise UnverifiableResponse(f"item {position} has the index {item.index}")
        # A workflow repeats its calls in each attempt. It gets the first task, even if it now names another queue.
        may_have_moved = bool(keys) and repeating_task_of(keys[position]) is not None
        if item.receipt is not None and item.receipt.queue_id != queue_id and not may_have_moved:
            raise UnverifiableResponse(f"the receipt of item {position} is for a different queue")
    for item, key in zip(items, keys, strict=False):
        if item.idempotency_key not in (None, key):
            raise UnverifiableResponse(f"item {item.index} belongs to another idempotency key")
    _verify_summary(answer, items)
    return BatchResult(tuple(_result(item, replay=replay) for item in items), answer.request_id)


def _verify_summary(answer: Answer, items: Sequence[_Item]) -> None:
    summary = answer.member("summary", dict[str, int])
    for status in BatchStatus:
        count = sum(item.status is status for item in items)
        if summary.get(status.lower()) != count:
            raise UnverifiableResponse("the summary does not match the items")


def _result(item: _Item, *, replay: bool) -> BatchItemResult:
    has_receipt, has_error = item.receipt is not None, item.error is not None
    if has_receipt == has_error or has_receipt != (item.status is BatchStatus.ACCEPTED):
        raise UnverifiableResponse(f"the fields of item {item.index} do not match the status {item.status}")
    if item.error is not None and item.error.code != _CODE_OF_STATUS.get(item.status, item.error.code):
        raise UnverifiableResponse(f"item {item.index} is {item.status} with the code {item.error.code}")
    if replay and item.source_task_id is None:
        raise UnverifiableResponse(f"item {item.index} has no source_task_id")
    error = None if item.error is None else BatchItemError(**vars(item.error))
    return BatchItemResult(item.index, item.status, item.receipt, error, item.idempotency_key, item.source_task_id)
