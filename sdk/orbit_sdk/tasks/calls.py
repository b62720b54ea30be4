"""Builds and submits the calls of Django tasks, App tasks and flows.

The caller checks the arguments and encodes the payload. `CallBuilder` adds the idempotency key, the options and the
tenant. The resulting `Outgoing` goes to `submit_call`, or to a Django project's outbox.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.client.queue_names import look_up_queue
from orbit_sdk.errors import IdempotencyConflict
from orbit_sdk.models import workflow_calls
from orbit_sdk.models.batches import BatchItem
from orbit_sdk.models.tasks import Accepted, SubmitTask
from orbit_sdk.shared.generated_keys import new_direct_key, new_outbox_key
from orbit_sdk.tasks.batches import submit_many
from orbit_sdk.tasks.options import TaskOptions
from orbit_sdk.tasks.parameters import Parameters
from orbit_sdk.tasks.repeated_calls import Definition, find_earlier_call

if TYPE_CHECKING:
    from orbit_sdk.worker.handling.context import Context


class Scope:
    """Adapts the names in a call to its tenant. This class is for a program without tenants, and changes nothing."""

    tenant: str | None = None

    def can_see(self, tags: Iterable[str]) -> bool:
        """Whether a task with these tags exists for the caller."""
        return True

    def name(self, name: str) -> str:
        """Return a key, a tag or a schedule's name as Orbit stores it."""
        return name

    def idempotency_key(self, key: str | None) -> str | None:
        return key

    def tags(self, tags: Collection[str]) -> tuple[str, ...]:
        """Return the call's tags as Orbit stores them. Raises ConfigError."""
        return tuple(tags)

    def submission(self, submission: SubmitTask) -> SubmitTask:
        """Return the submission with the keys and tags that Orbit stores. Raises ConfigError."""
        return submission


NO_TENANTS = Scope()


class Tenants:
    """What App tasks need to know of a program's tenants. This class is for a program that has none."""

    def current_scope(self) -> Scope:
        """Return the scope of a call that is made now. Raises ConfigError."""
        return NO_TENANTS

    def scope_of_child(self, parent_tags: Iterable[str]) -> Scope:
        return NO_TENANTS

    def activated(self, tags: Iterable[str], attempt: Context | None = None) -> AbstractContextManager[None]:
        """Return a context manager that activates the tenant of a task with these tags."""
        return nullcontext()

    def activated_in_coroutine(self, attempt: Context) -> AbstractAsyncContextManager[None]:
        return nullcontext()


class Outgoing(NamedTuple):
    """A call that is ready to send."""

    key: str  # the idempotency key
    is_new: bool  # The key is random, so no earlier call has it.
    template: SubmitTask  # the submission without its payload; calls with the same options share this object
    payload: Any

    @property
    def submission(self) -> SubmitTask:
        return replace(self.template, payload=self.payload)


class CallBuilder:
    """Builds calls of one task. `base` has what is not among the `options`: its name, queue, priority and start time.

    The methods take the arguments as the task will receive them, for key functions. They raise ConfigError.
    """

    def __init__(self, base: SubmitTask, options: TaskOptions, parameters: Parameters, scope: Scope) -> None:
        self._base = base
        self._options = options
        self._parameters = parameters
        self._scope = scope
        self._shared_template: SubmitTask | None = None

    def key(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], content: object, *, for_outbox: bool
    ) -> tuple[str, bool]:
        """Return the call's idempotency key, and whether it is random.

        Without the option `key`, a workflow derives one, and may use the call's `content` for that.
        """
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
    """Like `submit_call` for each call, in few requests."""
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
