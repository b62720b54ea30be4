"""The result of a Django task on Orbit."""

from abc import abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field, fields
from datetime import datetime
from typing import Any, Self, TypedDict, Unpack, cast

from asgiref.sync import sync_to_async

from orbit_sdk.client import slot_waits
from orbit_sdk.client.async_polling import poll_task
from orbit_sdk.contrib.django.compat import DjangoTask, Subscriptable, TaskError, TaskResult, TaskResultStatus
from orbit_sdk.contrib.django.defining.deferred import DeferredFields
from orbit_sdk.contrib.django.defining.payloads import types_of
from orbit_sdk.contrib.django.defining.tenants import current_scope
from orbit_sdk.contrib.django.sharing.destinations import SendsToOrbit, destination_of
from orbit_sdk.errors import ApiError
from orbit_sdk.models.children import ChildCounts
from orbit_sdk.tasks.controls import Control, Controls, DirectControl, Progress
from orbit_sdk.tasks.reading import TaskReader
lazy from orbit_sdk.contrib.django.outbox.controls import OutboxControl


class ResultBackend(SendsToOrbit):
    @abstractmethod
    def wait_for(self, result_id: str, timeout: float | None) -> OrbitTaskResult:
        """Wait until the result's task has finished, or its outcome is unknown."""

    @abstractmethod
    def get_unrefreshed_result(self, result_id: str) -> OrbitTaskResult:
        """Return the result, without asking Orbit for the task's state if the outbox has its entry."""


class _DeferrableResult(DeferredFields, Subscriptable, TaskResult):
    """Declares the slot for `DeferredFields`, which must not be a field of the dataclass."""

    __slots__ = ("_load_deferred",)


@dataclass(frozen=True, slots=True, kw_only=True)
class OrbitTaskResult(Controls, _DeferrableResult):  # type: ignore[misc]  # The stubs omit that the base is frozen.
    """A task result that includes the task's state in Orbit, and can cancel and signal the task and read its progress.

    `metadata["orbit_state"]` is PENDING until the task reaches Orbit, and then its Orbit state. If Orbit rejects the
    task, it is REFUSED and `metadata["refusal"]` holds the reason. `metadata["task_id"]` is the Orbit task ID.
    If a newer call of a debounced task replaced this one, `metadata["superseded_by"]` is an ID for `get_result`.
    So is `metadata["replayed_as"]`, if the task was replayed.

    `metadata["refusal"]` is also set while the relay retries, for example after QUEUE_FULL.
    `metadata["cancel_requested"]` is true if you canceled the task in the outbox, and no relay has processed that yet.
    Without the outbox, `metadata["call"]` identifies a call that has joined an existing task.
    `errors` has one entry for each failed attempt, with `exception_class_path` and `traceback`.
    """

    metadata: dict[str, Any] = field(default_factory=dict)

    @property
    def return_value(self) -> Any:
        """The task's return value. Raises ValueError unless the task succeeded."""
        newer = self.metadata.get("superseded_by")
        if newer:
            raise ValueError(f"Task did not run: a newer call of the debounced task replaced it. Its ID is {newer}")
        if self.metadata.get("orbit_state") == "CANCELED":
            raise ValueError("Task failed: it was canceled")
        stored = super(OrbitTaskResult, self).return_value
        return types_of(self.task).result(stored)

    @property
    def tags(self) -> tuple[str, ...]:
        """The task's tags, including those that it has inherited."""
        return tuple(self.metadata.get("tags", ()))

    @property
    def progress(self) -> Progress | None:
        """The task's latest progress, or None before its first report.

        Each access reads it again, except that `find_results()` loads it in advance, until the next `refresh()`.
        """
        if "progress" not in self.metadata:
            return super(OrbitTaskResult, self).progress
        loaded = self.metadata["progress"]
        return None if loaded is None else Progress(loaded["percent"], loaded.get("message"))

    def refresh(self) -> None:
        """Reload the task's state."""
        self._update_from(self.task.get_backend().get_result(self.id))

    async def arefresh(self) -> None:
        self._update_from(await self.task.get_backend().aget_result(self.id))

    def wait(self, timeout: float | None = None) -> Self:
        """Wait up to `timeout` seconds for the task to finish, and return this result, refreshed.

        It also returns if the outcome is unknown; `is_finished` is then false. Raises WaitTimeout, or ApiError if Orbit
        rejected the task. Raises TransactionManagementError inside the transaction that enqueued the task, because the
        task is sent only after the commit.

        A debounced task that a newer call replaced has finished, as FAILED. This does not wait for the newer call.
        """
        slot_waits.warn_if_in_task(timeout)
        backend = self._backend()
        try:
            ended = backend.wait_for(self.id, timeout)
        except ApiError:  # The error is raised in any case, but a refusal should also show in this result.
            if backend.uses_outbox:
                stored = backend.get_unrefreshed_result(self.id)
                if stored.is_finished:
                    self._update_from(stored)
            raise
        self._update_from(ended)
        return self

    async def wait_async(self, timeout: float | None = None) -> Self:  # noqa: ASYNC109 (as in `wait`)
        """The async form of `wait`. It polls at least once a second, and occupies no thread between polls."""
        return await poll_task(self.id, lambda: self._in_thread(lambda: self.wait(0)), timeout)

    def child_counts(self) -> ChildCounts:
        """Count the task's direct children by outcome, without loading them."""
        task_id = self._control().id_in_orbit()
        return ChildCounts(0, 0, 0, 0) if task_id is None else self._reader().child_counts(task_id)

    async def achild_counts(self) -> ChildCounts:
        """The async form of `child_counts`."""
        return await self._in_thread(self.child_counts)

    def _control(self) -> Control:
        backend = self._backend()
        if not current_scope(backend.options).can_see(self.tags):
            # The tags may only be missing, as after a direct submission. So check the tenant by reading the task, which
            # raises TaskResultDoesNotExist if it is another tenant's.
            backend.get_unrefreshed_result(self.id)
        if not backend.uses_outbox:
            return DirectControl(backend.client, self.metadata.get("task_id") or self.id, self.metadata.get("call"))

        return OutboxControl(self.id, lambda: backend.client, destination_of(backend.alias))

    def _reader(self) -> TaskReader:
        return self._backend().reader

    def _for_task(self, task_id: str) -> Self:
        return cast(Self, self.task.get_backend().get_result(task_id))

    async def _in_thread[T](self, function: Callable[[], T]) -> T:
        return await sync_to_async(function)()  # in the thread that has the request's database connection

    def _backend(self) -> ResultBackend:
        return cast(ResultBackend, self.task.get_backend())

    def _update_from(self, fresh: TaskResult) -> None:
        call = self.metadata.get("call")
        update_result(self, **{member.name: getattr(fresh, member.name) for member in fields(fresh)})
        if call is not None:  # A fresh result is that of the task, which does not know who is asking.
            self.metadata["call"] = call


class ResultFields(TypedDict, total=False):
    id: str
    task: DjangoTask
    status: TaskResultStatus
    enqueued_at: datetime | None
    started_at: datetime | None
    last_attempted_at: datetime | None
    finished_at: datetime | None
    errors: list[TaskError]
    worker_ids: list[str]
    metadata: dict[str, Any]


def update_result(result: OrbitTaskResult, **changes: Unpack[ResultFields]) -> None:
    """Set fields of a frozen result, in the same way as Django's own backends."""
    for name, value in changes.items():
        object.__setattr__(result, name, value)


# Stored pickles contain this path.
OrbitTaskResult.__module__ = "orbit_sdk.contrib.django.task_results"
