"""Adds the idempotency key, options and tenant to a call's payload, and submits the call."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

from orbit_sdk.contract.generated_keys import new_direct_key, new_outbox_key
from orbit_sdk.errors import IdempotencyConflict
from orbit_sdk.models import workflow_calls
from orbit_sdk.models.tasks import Accepted, SubmitTask
from orbit_sdk.tasks.batches import submit_many
from orbit_sdk.tasks.options import TaskOptions
from orbit_sdk.tasks.parameters import Parameters
from orbit_sdk.tasks.repeated_calls import Definition, find_earlier_call
lazy from orbit_sdk.client.blocking import OrbitClient
lazy from orbit_sdk.client.queue_names import look_up_queue
lazy from orbit_sdk.models.batches import BatchItem

if TYPE_CHECKING:
    from orbit_sdk.worker.handling.context import Context


class Scope:
    """Adapts the keys, tags and schedule names of a call to its tenant. This base class is for no tenants."""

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
    """What App tasks need to know of a program's tenants. This base class is for no tenants."""

    def current_scope(self) -> Scope:
        return NO_TENANTS

    def scope_of_child(self, parent_tags: Iterable[str]) -> Scope:
        return NO_TENANTS

    def activated(self, tags: Iterable[str], attempt: Context | None = None) -> AbstractContextManager[None]:
        return nullcontext()

    def activated_in_coroutine(self, attempt: Context) -> AbstractAsyncContextManager[None]:
        return nullcontext()


class Outgoing(NamedTuple):
    key: str  # the idempotency key
    is_new: bool  # The key is random, so no earlier call has it.
    template: SubmitTask  # shared by calls with the same options, so it has no payload
    payload: Any

    @property
    def submission(self) -> SubmitTask:
        return replace(self.template, payload=self.payload)


class CallBuilder:
    """Builds calls of one task. `base` has its name, queue, priority and start time."""

    def __init__(self, base: SubmitTask, options: TaskOptions, parameters: Parameters, scope: Scope) -> None:
        self._base = base
        self._options = options
        self._parameters = parameters
        self._scope = scope
        self._shared_template: SubmitTask | None = None

    def key(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], content: object, *, for_outbox: bool
    ) -> tuple[str, bool]:
        """Return the idempotency key, and whether it is random. A workflow may derive the key from `content`."""
        given = self._scope.idempotency_key(self._options.key_for(args, kwargs, self._parameters))
        repeatable = given or workflow_calls.next_key(self._base.handler, content)
        if repeatable is not None:
            return repeatable, False
        return new_outbox_key() if for_outbox else new_direct_key(), True

    def template(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> SubmitTask:
        if self._shared_template is not None:
            return self._shared_template
        template = self._scope.submission(self._options.apply(self._base, args, kwargs, self._parameters))
        if not self._options.depends_on_arguments:
            self._shared_template = template
        return template


def submit_call(client: OrbitClient, call: Outgoing, definition: Definition, *, seconds: float) -> Accepted:
    """Submit a call, and retry for up to `seconds` while the outcome is unknown. A repeat gets the earlier task."""
    look_up_queue(client, call.template.queue, seconds=seconds)  # This caches the queue's ID.
    return _submit(client, BatchItem(call.key, call.submission), definition, seconds)


def submit_calls(
    client: OrbitClient, calls: Sequence[Outgoing], definition: Definition, *, seconds: float
) -> list[Accepted]:
    items = [BatchItem(call.key, call.submission) for call in calls]
    return submit_many(client, items, lambda item: _submit(client, item, definition, seconds), seconds=seconds)


def _submit(client: OrbitClient, item: BatchItem, definition: Definition, seconds: float) -> Accepted:
    try:
        return client.submit_task_until_known(item.key, item.task, deadline=seconds)
    except IdempotencyConflict:
        earlier = find_earlier_call(client, item.key, item.task, definition, deadline=seconds)
        if earlier is None:
            raise
        return earlier
