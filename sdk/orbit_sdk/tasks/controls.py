"""Cancels a task, signals it and reads its progress, for Django results and App handles alike.

Both inherit their public methods from `Controls`, which validates a request and passes it to a `Control`. That is
`DirectControl`, which calls Orbit at once, or the Django integration's class that can store the request in the outbox.

A chain, group or chord runs as a parent task, the *flow*, whose child tasks are its *parts*.
"""

import asyncio
import hashlib
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple, Protocol, TypeVar

from orbit_sdk.client import slot_waits
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.encoding.jsoncodec import InvalidJson, encode_text
from orbit_sdk.encoding.names import checked_name
from orbit_sdk.errors import (
    AlreadyExists,
    ConfigError,
    IdempotencyConflict,
    InvalidRequest,
    RevisionConflict,
    WaitTimeout,
)
from orbit_sdk.limits import KIB, SIGNAL_NAME_LENGTH_MAX
from orbit_sdk.models.tasks import Task
from orbit_sdk.states import TaskState
from orbit_sdk.tasks.reading import TaskReader
from orbit_sdk.worker.handling.flows import FLOW_HANDLER

T = TypeVar("T")
SIGNAL_PAYLOAD_BYTES_MAX = 64 * KIB
REASON_LENGTH_MAX = 1000
# How long a cancel waits for a running flow to stop. Its attempts are short: they only submit parts or read results.
_FLOW_STOP_SECONDS = 5.0


class Progress(NamedTuple):
    """What a task last reported with `progress()`."""

    percent: int
    message: str | None = None


class Refusal(NamedTuple):
    """A stored cancel or signal that Orbit refused. `action` is CANCEL or SIGNAL, and `name` is the signal's."""

    action: str
    name: str
    code: str
    message: str


class Control(Protocol):
    """One way to reach a task: directly, or through a Django project's outbox.

    The mixin `Controls` delegates to it. A Django result also calls `cancel_tree`, for `cancel(children=True)`.
    """

    def cancel(self, reason: str | None) -> Task | None: ...

    def cancel_tree(self, reason: str | None) -> Task | None: ...

    def signal(self, name: str, payload: Any) -> None: ...

    def id_in_orbit(self) -> str | None:
        """The task's ID or reference, or None if it has not reached Orbit."""

    def refusals(self) -> list[Refusal]: ...


class Controls:
    """The methods that results and handles share."""

    __slots__ = ()

    def _control(self) -> Control:
        """Return the way to reach this task. Each subclass implements this method and `_reader`."""
        raise NotImplementedError

    def _reader(self) -> TaskReader:
        raise NotImplementedError

    async def _in_thread(self, function: Callable[[], T]) -> T:
        return await asyncio.to_thread(function)

    def cancel(self, reason: str | None = None) -> Task | None:
        """Cancel the task, including the parts of a flow. A running task is asked to stop.

        An UNKNOWN task will not run again. If the task was replayed, this cancels its latest replay. Returns the task,
        or None if the request was stored in the outbox for a relay to deliver. Raises FailedPrecondition if the task
        has finished in another state.
        """
        check_reason(reason)
        return self._control().cancel(reason)

    def signal(self, name: str, payload: Any = None) -> None:
        """Send the signal that the task's `wait_for(name)` waits for. Repeating the same call has no further effect.

        Raises InvalidRequest, AlreadyExists if the name was sent with another payload, and FailedPrecondition if the
        task has ended. If Orbit refuses a signal that was stored in the outbox, it is listed in `refusals`.
        """
        _check_signal(name, payload)
        self._control().signal(name, payload)

    @property
    def progress(self) -> Progress | None:
        """The task's latest progress, or None before its first report. Each access reads it again."""
        task_id = self._control().id_in_orbit()
        reported = None if task_id is None else self._reader().task(task_id).raw.get("progress")
        return None if reported is None else Progress(reported["percent"], reported.get("message"))

    @property
    def refusals(self) -> list[Refusal]:
        """The cancels and signals that were stored in the outbox and then refused by Orbit, oldest first."""
        return self._control().refusals()

    async def acancel(self, reason: str | None = None) -> Task | None:
        """The async form of `cancel`."""
        return await self._in_thread(lambda: self.cancel(reason))

    async def asignal(self, name: str, payload: Any = None) -> None:
        """The async form of `signal`."""
        await self._in_thread(lambda: self.signal(name, payload))

    async def aprogress(self) -> Progress | None:
        """The async form of `progress`."""
        return await self._in_thread(lambda: self.progress)

    async def arefusals(self) -> list[Refusal]:
        """The async form of `refusals`."""
        return await self._in_thread(lambda: self.refusals)


class DirectControl:
    """Acts on a task that Orbit has accepted. Every refusal is raised."""

    def __init__(self, client: OrbitClient, task_id: str) -> None:
        self._client = client
        self._task_id = task_id

    def cancel(self, reason: str | None) -> Task:
        """Cancel the task. If it is a running flow, wait briefly for it to stop, and then cancel it again.

        The second cancel reaches any parts that the flow has submitted before it stopped.
        """
        task = self.request_cancel(reason)
        if task.handler == FLOW_HANDLER and task.state is TaskState.RUNNING:
            # A task that waits for another one normally causes a warning. This wait is too short to need it.
            with suppress(WaitTimeout), slot_waits.without_warning():
                task = self._client.wait_task(task.task_id, timeout=_FLOW_STOP_SECONDS)
            if task.state is TaskState.CANCELED:
                return self.request_cancel(reason)
        return task

    def cancel_tree(self, reason: str | None) -> Task:
        """Cancel the task and all its descendants."""
        return self._client.cancel_task_tree(self._task_id, reason=reason)

    def request_cancel(self, reason: str | None) -> Task:
        """Cancel the task at whichever revision it has."""
        while True:
            task = self._client.get_task(self._task_id)
            is_flow = task.handler == FLOW_HANDLER
            with suppress(RevisionConflict):  # it changed since it was read: read it again
                return self._client.cancel_task(task.task_id, task.revision, reason=reason, children=is_flow)

    def signal(self, name: str, payload: Any) -> None:
        try:
            self._client.signal_task(signal_key(self._task_id, name), self._task_id, name, payload)
        except IdempotencyConflict:
            raise already_signaled(name) from None

    def id_in_orbit(self) -> str:
        return self._task_id

    def refusals(self) -> list[Refusal]:
        return []


def signal_key(task_id: str, name: str) -> str:
    """The idempotency key of a signal. A task accepts each name once, so every sender can derive the same key."""
    return f"signal:{task_id}:{hashlib.sha256(name.encode()).hexdigest()}"


def already_signaled(name: str) -> AlreadyExists:
    message = f"the signal {name!r} was already sent to this task with another payload"
    return AlreadyExists(code="ALREADY_EXISTS", status=409, message=message)


def check_reason(reason: object) -> None:
    """Raise InvalidRequest unless a cancel can have this reason."""
    if reason is not None and (not isinstance(reason, str) or not 1 <= len(reason) <= REASON_LENGTH_MAX):
        raise InvalidRequest("reason", f"must be a string of 1 to {REASON_LENGTH_MAX} characters")


def _check_signal(name: str, payload: Any) -> None:
    """Validate the signal now, because a later rejection by Orbit cannot be raised to the caller."""
    try:
        checked_name(name, "a signal's name", length_max=SIGNAL_NAME_LENGTH_MAX)
        # The limit on JSON nesting applies to the whole request. Its root is level 1, so the payload is at level 2.
        size = len(encode_text(payload, level=2).encode())
    except ConfigError as error:
        raise InvalidRequest("name", str(error)) from None
    except InvalidJson as error:
        raise InvalidRequest("payload", str(error)) from None
    if size > SIGNAL_PAYLOAD_BYTES_MAX:
        raise InvalidRequest("payload", f"must be at most {SIGNAL_PAYLOAD_BYTES_MAX} bytes")
