"""Sends the tasks of an App through the outbox (`Config(outbox=True)`).

`orbit_sdk.app` does not depend on Django, so it reaches the outbox through the class methods of `OutboxHandle`.
"""

from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Any, Self

from asgiref.sync import sync_to_async

from orbit_sdk.app.app_client import AppClient
from orbit_sdk.app.handles import Found, TaskHandle, TaskSuperseded
from orbit_sdk.client import slot_waits
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contract.outbox.pruning import SHORTEST_PERIOD
from orbit_sdk.contrib.django.models import OutboxEntry, OutboxState
from orbit_sdk.contrib.django.outbox import batches
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.outbox.batches import write_call, write_calls
from orbit_sdk.contrib.django.outbox.controls import OutboxControl, sent_call
from orbit_sdk.contrib.django.sharing.destinations import destination_of, main_backend
from orbit_sdk.encoding.names import reference_of
from orbit_sdk.errors import ApiError, NotFound, OrbitError
from orbit_sdk.models.workflow_calls import SentCall
from orbit_sdk.states import TaskState
from orbit_sdk.tasks.calls import Definition, Outgoing
from orbit_sdk.tasks.controls import Control
from orbit_sdk.tasks.named_schedules import ScheduleChange
from orbit_sdk.tasks.reading import TaskReader


class SupersededInOutbox(TaskSuperseded):
    """A release before 2.0 replaced the unsent task with a newer call. Orbit never had it, so there is no `task`."""

    def __init__(self, reference: str, superseded_by: str) -> None:
        self.superseded_by = superseded_by
        # The parent's constructor is skipped, because it needs a task from Orbit.
        OrbitError.__init__(self, f"task {reference} was superseded by {superseded_by}")


class OutboxHandle(TaskHandle[Any]):
    """A task that is sent after the transaction commits. `task_id` and `task` need it to have been sent."""

    def __init__(self, app: AppClient, reference: str, *, deduplicated: bool = False) -> None:
        # The parent's constructor is not called, because the task has no ID until it is sent.
        self._deduplicated = deduplicated
        self._app = app
        self.reference = reference
        # Before this time, a missing entry cannot have been pruned, so its transaction has yet to commit.
        self._prunable_at = datetime.now(UTC) + SHORTEST_PERIOD

    @classmethod
    def write(cls, app: AppClient, call: Outgoing, definition: Definition) -> TaskHandle[Any]:
        (earlier,) = write_call(call, definition).earlier  # the entry that already had this key, or None
        return cls(app, reference_of(call.key), deduplicated=earlier is not None)

    @classmethod
    def write_many(cls, app: AppClient, calls: Sequence[Outgoing], definition: Definition) -> list[TaskHandle[Any]]:
        pairs = zip(calls, write_calls(calls, definition).earlier, strict=True)
        return [cls(app, reference_of(call.key), deduplicated=earlier is not None) for call, earlier in pairs]

    @classmethod
    def find(cls, app: AppClient, result_id: str) -> Found:
        """Look up a task in the outbox, or else in Orbit, which may keep it for longer."""
        handle = cls(app, result_id)
        entry = outbox.find(result_id)
        task = handle._reader().task(result_id) if entry is None else outbox.decode_request(entry.request)
        # The task was sent. If its entry is missing from now on, it has been pruned.
        if entry is None or entry.task_id:
            handle._prunable_at = datetime.now(UTC)
        return Found(handle, task.handler, task.handler_version, task.tags)

    @classmethod
    def sent_call(cls, app: AppClient, key: str) -> SentCall | None:
        return sent_call(cls(app, reference_of(key))._reader(), key)

    @staticmethod
    def project_client() -> OrbitClient | None:
        """Return the client of the main alias in TASKS, whose relay sends the entries of Apps."""
        backend = main_backend()
        return None if backend is None else backend.client

    @staticmethod
    def write_schedule_change(name: str, change: ScheduleChange) -> None:
        batches.store_schedule_change(name, change)

    @staticmethod
    async def in_database_thread[T](function: Callable[[], T]) -> T:
        return await sync_to_async(function)()

    def __repr__(self) -> str:
        return f"<OutboxHandle {self.reference}>"

    @property
    def id(self) -> str:
        return self.reference

    @property
    def task_id(self) -> str:
        """The Orbit task ID. Raises WaitTimeout if the task has not been sent yet."""
        task_id, _seconds_left = self._wait_until_sent(timeout=0)
        return task_id

    @property
    def deduplicated(self) -> bool:
        """Whether the outbox had the key already."""
        return self._deduplicated

    @property
    def state(self) -> TaskState:
        """The task's state. It comes from the outbox entry until Orbit has the task."""
        entry = outbox.find(self.reference)
        state_in_outbox = None if entry is None else _state_before_sending(entry)
        return state_in_outbox or super().state

    def get(self, timeout: float | None = None) -> Any:
        """Wait until the task has been sent, and then for its result. `timeout` covers both waits."""
        slot_waits.warn_if_in_task(timeout)
        try:
            _, seconds_left = self._wait_until_sent(timeout)
        except ApiError:  # The entry was refused, canceled or superseded.
            newer = outbox.superseded_by(self.reference)
            if newer:
                raise SupersededInOutbox(self.reference, newer) from None
            raise
        with outbox.reporting_whole_timeout(timeout):
            return super().get(seconds_left)

    def _wait_until_sent(self, timeout: float | None) -> tuple[str, float | None]:
        """Like `outbox.wait_until_sent`, but ask Orbit if the entry is missing, because it may have been pruned."""
        if outbox.find(self.reference) is None:
            try:
                return self._reader().task(self.reference).task_id, timeout
            except NotFound:
                if datetime.now(UTC) >= self._prunable_at:
                    raise
        return outbox.wait_until_sent(self.reference, timeout=timeout)

    @property
    def _client(self) -> OrbitClient:
        """The App's client if it was given one or credentials in code, and otherwise preferably the project's."""
        if self._app.has_own_client:
            return self._app.client
        return self.project_client() or self._app.client

    def _reader(self) -> TaskReader:
        """Choose between the App and the project as `_client` does."""
        if self._app.has_own_client:
            return super()._reader()
        backend = main_backend()
        return super()._reader() if backend is None else backend.reader

    def _for_task(self, task_id: str) -> Self:
        handle = type(self)(self._app, task_id)
        handle._restore = self._restore
        handle._prunable_at = datetime.now(UTC)  # The task has no entry to wait for.
        return handle

    def _control(self) -> Control:
        return OutboxControl(self.reference, lambda: self._client, destination_of(None))

    async def _in_thread[T](self, function: Callable[[], T]) -> T:
        return await self.in_database_thread(function)


def _state_before_sending(entry: OutboxEntry) -> TaskState | None:
    """Return the state that the entry stands for, or None if Orbit has accepted or refused the task.

    A canceled entry counts as waiting until its tombstone is sent.
    """
    if entry.has_ended_canceled:
        return TaskState.CANCELED
    if entry.state != OutboxState.PENDING:
        return None
    task = outbox.decode_request(entry.request)
    starts_later = task.available_at is not None and task.available_at > datetime.now(UTC)
    if starts_later or task.delay_ms or task.debounce:
        return TaskState.SCHEDULED
    return TaskState.READY
