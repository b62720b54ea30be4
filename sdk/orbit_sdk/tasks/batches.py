"""Reads the calls of `enqueue_many`, and submits them in batches."""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from orbit_sdk.client.repeating import FIRST_DELAY_SECONDS, LONGEST_DELAY_SECONDS, jittered
from orbit_sdk.contract.limits import BATCH_BODY_BYTES_MAX, BATCH_ITEMS_MAX, PAYLOAD_BYTES_MAX
from orbit_sdk.encoding.jsoncodec import InvalidJson, encode
from orbit_sdk.errors import Exhausted, InvalidRequest, OrbitError
from orbit_sdk.models.tasks import Accepted
lazy from orbit_sdk.client.blocking import OrbitClient
lazy from orbit_sdk.client.queue_names import look_up_queue
lazy from orbit_sdk.models.batches import BatchItem

Calls = Iterable[tuple[Sequence[Any], Mapping[str, Any]]]
_ITEM_BYTES = 4096  # more than an item needs besides its payload


def for_each_call[T](calls: Calls, prepare: Callable[[Sequence[Any], Mapping[str, Any]], T]) -> list[T]:
    prepared = []
    for index, call in enumerate(calls):
        try:
            prepared.append(prepare(*_arguments(call)))
        except Exception as error:
            prefix_call_index(error, index)
            raise
    return prepared


def prefix_call_index(error: Exception, index: int) -> None:
    error.args = (f"calls[{index}]: {error}",)


def _arguments(call: object) -> tuple[Sequence[Any], Mapping[str, Any]]:
    match call:
        case [list() | tuple() as args, Mapping() as kwargs]:
            return args, kwargs
    raise TypeError("each call must be a pair (args, kwargs) of a list or tuple and a dict")


def submit_many(
    client: OrbitClient, items: Sequence[BatchItem], submit_one: Callable[[BatchItem], Accepted], *, seconds: float
) -> list[Accepted]:
    """Submit the items in order. All are checked first, because no transaction spans requests.

    An item that its batch does not accept goes to `submit_one`. If a limit refuses it, it is retried for `seconds`.
    """
    for queue in {item.task.queue for item in items}:
        look_up_queue(client, queue, seconds=seconds)  # This caches the queue's ID, which the check below needs.
    sizes = _checked_sizes(client, items)
    accepted: list[Accepted] = []
    for batch in _batches(items, sizes):
        for item, outcome in zip(batch, _try_batch(client, batch), strict=True):
            try:
                accepted.append(outcome or _submit_with_backoff(submit_one, item, seconds))
            except OrbitError as error:
                prefix_call_index(error, len(accepted))
                error.add_note("Orbit accepted every earlier call, and may have accepted some later ones.")
                raise
    return accepted


def _checked_sizes(client: OrbitClient, items: Sequence[BatchItem]) -> list[int]:
    sizes = []
    first_with_key: dict[str, BatchItem] = {}
    for index, item in enumerate(items):
        try:
            item.task.as_json(client.credentials)  # This raises for an invalid task.
            sizes.append(_payload_size(item.task.payload))
            if first_with_key.setdefault(item.key, item) != item:
                raise InvalidRequest("key", f"{item.key!r} is also the key of an earlier call with different content")
        except InvalidRequest as error:
            prefix_call_index(error, index)
            raise
    return sizes


def _payload_size(payload: Any) -> int:
    try:
        size = len(encode(payload))
    except InvalidJson as error:
        raise InvalidRequest("task.payload", str(error)) from None
    if size > PAYLOAD_BYTES_MAX:
        raise InvalidRequest("task.payload", f"must be at most {PAYLOAD_BYTES_MAX} bytes")
    return size


def _batches(items: Sequence[BatchItem], sizes: Sequence[int]) -> Iterator[list[BatchItem]]:
    """Split the items into requests, none of which has an idempotency key twice, because Orbit would refuse it.

    Items may share a debounce key or a sequence. Orbit takes them in order, and none passes one that a limit refuses.
    """
    batch: dict[str, BatchItem] = {}
    bytes_left = BATCH_BODY_BYTES_MAX
    for item, size in zip(items, sizes, strict=True):
        if len(batch) == BATCH_ITEMS_MAX or size + _ITEM_BYTES > bytes_left or item.key in batch:
            yield list(batch.values())
            batch, bytes_left = {}, BATCH_BODY_BYTES_MAX
        batch[item.key] = item
        bytes_left -= size + _ITEM_BYTES
    if batch:
        yield list(batch.values())


def _try_batch(client: OrbitClient, batch: Sequence[BatchItem]) -> list[Accepted | None]:
    """Return each item's receipt, or None. Submitting such an item alone succeeds or reveals its error."""
    try:
        result = client.submit_tasks(batch)
    except OrbitError:
        return [None] * len(batch)
    return [None if item.receipt is None else Accepted(item.receipt, None, result.request_id) for item in result.items]


def _submit_with_backoff(submit_one: Callable[[BatchItem], Accepted], item: BatchItem, seconds: float) -> Accepted:
    deadline = time.monotonic() + seconds
    refusals = 0
    while True:
        try:
            return submit_one(item)
        except Exhausted as error:
            refusals += 1
            left = deadline - time.monotonic()
            if left <= 0:
                raise
            backoff = jittered(refusals, first=FIRST_DELAY_SECONDS, longest=LONGEST_DELAY_SECONDS)
            time.sleep(min(left, max(backoff, error.retry_after or 0.0)))
