"""Builds and submits the calls of Django tasks, App tasks and flows, singly or in batches.

A call that is repeated with its idempotency key gets the earlier task if nothing that its caller chose differs. A
deploy may have changed the task's definition in between.
"""

import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from dataclasses import replace
from typing import Any, NamedTuple

from orbit_sdk.client.repeating import FIRST_DELAY_SECONDS, LONGEST_DELAY_SECONDS, jittered
from orbit_sdk.client.same_calls import earlier_task, with_aliases
from orbit_sdk.contract.calls import OPTIONS
from orbit_sdk.contract.idempotency_keys import new_direct_key, new_outbox_key
from orbit_sdk.contract.limits import BATCH_BODY_BYTES_MAX, BATCH_ITEMS_MAX, PAYLOAD_BYTES_MAX
from orbit_sdk.encoding.jsoncodec import InvalidJson, encode
from orbit_sdk.errors import Exhausted, IdempotencyConflict, InvalidRequest, OrbitError
from orbit_sdk.models import attempt_scope, workflow_calls
from orbit_sdk.models.tasks import Accepted, SubmitTask
from orbit_sdk.tasks.options import MEMBER_BY_OPTION, TaskOptions
from orbit_sdk.tasks.parameters import Parameters
lazy from orbit_sdk.client.blocking import OrbitClient
lazy from orbit_sdk.client.queue_names import look_up_queue
lazy from orbit_sdk.models.batches import BatchItem
lazy from orbit_sdk.worker.handling.context import Context

Calls = Iterable[tuple[Sequence[Any], Mapping[str, Any]]]
_ITEM_BYTES = 4096  # more than an item needs besides its payload

# The submission's member for each option. Orbit reports a difference in either option of a sequence as `sequence_key`.
_MEMBERS = {**MEMBER_BY_OPTION, "queue": "queue_id", "sequence_on_failure": "sequence_key"}


class Scope:
    """Adapts a call's keys, tags and schedule names to a tenant of the program. This base class is for no tenants."""

    tenant: str | None = None

    def can_see(self, tags: Iterable[str]) -> bool:
        """Whether a task with these tags exists for the caller."""
        return True

    def name(self, name: str) -> str:
        return name

    def idempotency_key(self, key: str | None) -> str | None:
        return key

    def tags(self, tags: Collection[str]) -> tuple[str, ...]:
        return tuple(tags)

    def submission(self, submission: SubmitTask) -> SubmitTask:
        return submission


NO_TENANTS = Scope()


class Tenants:
    """Finds and activates the current tenant for App tasks. This base class is for no tenants."""

    def current_scope(self) -> Scope:
        return NO_TENANTS

    def scope_of_child(self, parent_tags: Iterable[str]) -> Scope:
        return NO_TENANTS

    def activated(self, tags: Iterable[str], attempt: Context | None = None) -> AbstractContextManager[None]:
        return nullcontext()

    def activated_in_coroutine(self, attempt: Context) -> AbstractAsyncContextManager[None]:
        return nullcontext()


class Outgoing(NamedTuple):
    """A call that is ready to be submitted, with its idempotency key."""

    key: str
    is_new: bool  # The key is random, so no earlier call has it.
    template: SubmitTask  # shared by calls with the same options, so it has no payload
    payload: Any

    @property
    def submission(self) -> SubmitTask:
        return replace(self.template, payload=self.payload)


class CallBuilder:
    """Derives the keys and options of one task's calls. `base` has the task's name, queue, priority and start time."""

    def __init__(self, base: SubmitTask, options: TaskOptions, parameters: Parameters, scope: Scope) -> None:
        self._base = base
        self._options = options
        self._parameters = parameters
        self._scope = scope
        self._shared_template: SubmitTask | None = None

    def key(
        self,
        template: SubmitTask,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        content: object,
        *,
        for_outbox: bool,
        find: Callable[[str], workflow_calls.SentCall | None],
    ) -> tuple[str, bool]:
        """Return the idempotency key, and whether it is random. Only a workflow needs `content` and `find`."""
        key = self._scope.idempotency_key(self._options.key_for(args, kwargs, self._parameters))
        workflow = workflow_calls.current()
        if workflow is not None:
            call = workflow_calls.Call(
                task=template.handler,
                args=args,
                kwargs=kwargs,
                key_content=content,
                tenancy=self._scope,
                is_sensitive=template.sensitive,
                aliases=self._options.aliases or (),
                key=key,
                tags=template.tags,
                is_merged=template.debounce is not None or template.unique_key is not None,
                find=find,
            )
            key = workflow.key_for(call)
        if key is not None:
            return key, False
        return new_outbox_key() if for_outbox else new_direct_key(), True

    def template(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> SubmitTask:
        if self._shared_template is not None:
            return self._shared_template
        template = self._scope.submission(self._options.apply(self._base, args, kwargs, self._parameters))
        if not self._options.depends_on_arguments:
            self._shared_template = template
        return template


def submit_call(client: OrbitClient, call: Outgoing, definition: Definition, *, seconds: float) -> Accepted:
    """Submit one call, and retry for up to `seconds` while the outcome is unknown. A repeat gets the earlier task."""
    _refuse_in_atomic_work([call])
    look_up_queue(client, call.template.queue, seconds=seconds)  # This caches the queue's ID.
    return _submit(client, BatchItem(call.key, call.submission), definition, seconds)


def submit_calls(
    client: OrbitClient, calls: Sequence[Outgoing], definition: Definition, *, seconds: float
) -> list[Accepted]:
    _refuse_in_atomic_work(calls)
    items = [BatchItem(call.key, call.submission) for call in calls]
    return submit_many(client, items, lambda item: _submit(client, item, definition, seconds), seconds=seconds)


def _refuse_in_atomic_work(calls: Sequence[Outgoing]) -> None:
    guard = attempt_scope.current().write_guard
    if guard is not None and calls:
        guard.check_direct_call(calls[0].template.handler)


def _submit(client: OrbitClient, item: BatchItem, definition: Definition, seconds: float) -> Accepted:
    try:
        return client.submit_task_until_known(item.key, with_aliases(item.task, definition.aliases), deadline=seconds)
    except IdempotencyConflict as conflict:
        different = conflict.detail("different_options")  # Only the same call has this detail.
        if different is None or not definition.explains(different):
            raise
        return earlier_task(conflict)


def for_each_call[T](calls: Calls, prepare: Callable[[Sequence[Any], Mapping[str, Any]], T]) -> list[T]:
    prepared = []
    with workflow_calls.together():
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


class Definition(NamedTuple):
    """The facts needed to recognize a repeated call after its task's definition has changed.

    `overridden` names the options that the call has set itself.
    """

    aliases: Sequence[str] = ()
    overridden: Collection[str] = ()

    def explains(self, different: Iterable[str]) -> bool:
        """Whether each of these differing members of a submission comes from the decorator, and not from the call.

        The difference may then be due to a deploy, so the call still counts as a repeat.
        """
        set_by_call = {_MEMBERS.get(name, name) for name in self.overridden}
        set_by_definition = set(OPTIONS) - set_by_call
        return all(_MEMBERS.get(name, name) in set_by_definition for name in different)
