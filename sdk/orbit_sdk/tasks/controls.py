"""Cancels, signals and replays a task, and reads its progress, for Django results and App handles alike."""

import asyncio
import hashlib
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, Self, TypeVar

from orbit_sdk.contract.limits import SIGNAL_NAME_LENGTH_MAX, SIGNAL_PAYLOAD_BYTES_MAX
from orbit_sdk.encoding.jsoncodec import InvalidJson, encode_text
from orbit_sdk.encoding.names import checked_name
from orbit_sdk.errors import (
    AlreadyExists,
    ConfigError,
    FailedPrecondition,
    IdempotencyConflict,
    InvalidRequest,
    RevisionConflict,
)
from orbit_sdk.models import workflow_calls
from orbit_sdk.models.tasks import Task
from orbit_sdk.models.waits import WaitingFor
from orbit_sdk.states import TaskState
from orbit_sdk.tasks.reading import TaskReader
lazy from orbit_sdk.client.blocking import OrbitClient

T = TypeVar("T")
REASON_LENGTH_MAX = 1000
_log = logging.getLogger("orbit_sdk.tasks")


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
    """One way to reach a task: directly, or through a Django project's outbox."""

    def cancel(self, reason: str | None, *, children: bool | None) -> Task | None: ...

    def signal(self, name: str, payload: Any) -> None: ...

    def id_in_orbit(self) -> str | None:
        """The task's ID or reference, or None if it has not reached Orbit."""

    def refusals(self) -> list[Refusal]: ...


# The public methods of a result or handle. They check their arguments, and leave the work to its `Control`.
class Controls:
    __slots__ = ()

    if TYPE_CHECKING:

        @property
        def id(self) -> str: ...

    def _control(self) -> Control:
        raise NotImplementedError

    def _reader(self) -> TaskReader:
        raise NotImplementedError

    def _for_task(self, task_id: str) -> Self:
        """Return the result or handle of another task of the same function."""
        raise NotImplementedError

    async def _in_thread(self, function: Callable[[], T]) -> T:
        return await asyncio.to_thread(function)

    def cancel(self, reason: str | None = None, *, children: bool | None = None) -> Task | None:
        """Cancel the task and all its descendants. A running task is asked to stop.

        An UNKNOWN task will not run again. If the task was replayed, this cancels its latest replay. If this call has
        joined a unique task, that task continues while another call wants it.

        Returns the task, or None if the request was stored in the outbox for a relay to deliver. Raises
        FailedPrecondition if the whole job has finished in another state, unless `children` is True. With
        `children=False`, the descendants continue, except the parts of a chain, group or chord.
        """
        if not isinstance(children, bool | None):
            raise InvalidRequest("children", "must be True or False")
        check_reason(reason)
        return workflow_calls.cancel(lambda: self._control().cancel(reason, children=children), target=self.id)

    def signal(self, name: str, payload: Any = None) -> None:
        """Send the signal that the task's `wait_for(name)` waits for. Repeating the same call has no further effect.

        Raises InvalidRequest, AlreadyExists if the name was sent with another payload, and FailedPrecondition if the
        task has ended. If Orbit refuses a signal that was stored in the outbox, it is listed in `refusals`.
        """
        _check_signal(name, payload)
        workflow_calls.check()
        self._control().signal(name, payload)

    def replay(self, *, steps: bool = True, skip_changed_calls: bool = False) -> Self:
        """Run a failed, expired or canceled task again, and return the new task's result or handle.

        A workflow skips its recorded steps, unless `steps` is False. If the task was replayed before, this acts on its
        latest replay, and only returns that one if it is unfinished or has succeeded. A double click starts one task.

        With `skip_changed_calls`, a workflow's call with other arguments counts as the earlier one in its place.

        The request goes to Orbit at once, even inside a transaction. Raises FailedPrecondition if the task is
        unfinished or has succeeded.
        """
        if not isinstance(steps, bool):
            raise InvalidRequest("steps", "must be True or False")
        if not isinstance(skip_changed_calls, bool):
            raise InvalidRequest("skip_changed_calls", "must be True or False")
        task_id = self._control().id_in_orbit()
        if task_id is None:
            raise cannot_replay("it has not reached Orbit")
        replay_id = replay_latest(self._reader().client, task_id, steps=steps, skip_changed_calls=skip_changed_calls)
        return self._for_task(replay_id)

    @property
    def waiting_for(self) -> WaitingFor | None:
        """The signals, children or time that a workflow waits for, or else None. Each access reads it again."""
        task_id = self._control().id_in_orbit()
        wait = WaitingFor() if task_id is None else self._reader().waiting_for(task_id)
        return None if wait == WaitingFor() else wait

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

    async def acancel(self, reason: str | None = None, *, children: bool | None = None) -> Task | None:
        """The async form of `cancel`."""
        return await workflow_calls.from_coroutine(
            lambda: self._in_thread(lambda: self.cancel(reason, children=children))
        )

    async def asignal(self, name: str, payload: Any = None) -> None:
        """The async form of `signal`."""
        await workflow_calls.from_coroutine(lambda: self._in_thread(lambda: self.signal(name, payload)))

    async def areplay(self, *, steps: bool = True, skip_changed_calls: bool = False) -> Self:
        """The async form of `replay`."""
        return await self._in_thread(lambda: self.replay(steps=steps, skip_changed_calls=skip_changed_calls))

    async def awaiting_for(self) -> WaitingFor | None:
        """The async form of `waiting_for`."""
        return await self._in_thread(lambda: self.waiting_for)

    async def aprogress(self) -> Progress | None:
        """The async form of `progress`."""
        return await self._in_thread(lambda: self.progress)

    async def arefusals(self) -> list[Refusal]:
        """The async form of `refusals`."""
        return await self._in_thread(lambda: self.refusals)


class DirectControl:
    """Acts on a task through the API. If several calls share the task, `call` is the reference of this one."""

    def __init__(self, client: OrbitClient, task_id: str, call: str | None = None) -> None:
        self._client = client
        self._task_id = task_id
        self._call = call

    def cancel(self, reason: str | None, *, children: bool | None = None) -> Task:
        if children is False:
            return self._cancel_alone(reason)
        task = self._client.cancel_task_tree(
            self._task_id, reason=reason, require_unfinished=children is None, call=self._call
        )
        warn_of_refused(task.refused)
        return task

    def _cancel_alone(self, reason: str | None) -> Task:
        """Cancel the task without its descendants. That request needs the current revision."""
        while True:
            task = self._client.get_task(self._task_id)
            with suppress(RevisionConflict):
                return self._client.cancel_task(
                    task.task_id, task.revision, reason=reason, children=False, call=self._call
                )

    def signal(self, name: str, payload: Any) -> None:
        try:
            self._client.signal_task(signal_key(self._task_id, name), self._task_id, name, payload)
        except IdempotencyConflict:
            raise already_signaled(name) from None

    def id_in_orbit(self) -> str:
        return self._task_id

    def refusals(self) -> list[Refusal]:
        return []


def replay_latest(client: OrbitClient, task_id: str, *, steps: bool, skip_changed_calls: bool = False) -> str:
    """Return the ID of the task's latest replay, after creating one if none is unfinished or has succeeded."""
    task = client.get_task(task_id)
    is_replay = False
    while task.replayed_as is not None:
        task, is_replay = client.get_task(task.replayed_as), True
    if task.state not in (TaskState.FAILED, TaskState.EXPIRED, TaskState.CANCELED):
        if is_replay:
            return task.task_id
        raise cannot_replay(f"it is {task.state}")
    # With the revision, the key is new after an operator has undone a replay.
    key = f"replay:{task.task_id}:{task.revision}:{steps:d}{':skip' if skip_changed_calls else ''}"
    try:
        return client.replay_task(key, task.task_id, steps=steps, skip_changed_calls=skip_changed_calls).task_id
    except AlreadyExists:  # Someone else has just replayed it.
        replayed_as = client.get_task(task.task_id).replayed_as
        if replayed_as is None:
            raise
        return replayed_as


def cannot_replay(reason: str) -> FailedPrecondition:
    message = f"only a failed, expired or canceled task can be replayed, but {reason}"
    return FailedPrecondition(code="FAILED_PRECONDITION", status=409, message=message)


def warn_of_refused(task_ids: Sequence[str]) -> None:
    if task_ids:
        _log.warning("Descendants outside the credential's scope were not canceled: %s", ", ".join(task_ids))


def signal_key(task_id: str, name: str) -> str:
    # A task accepts each name once, so every sender can derive the same idempotency key.
    return f"signal:{task_id}:{hashlib.sha256(name.encode()).hexdigest()}"


def already_signaled(name: str) -> AlreadyExists:
    message = f"the signal {name!r} was already sent to this task with another payload"
    return AlreadyExists(code="ALREADY_EXISTS", status=409, message=message)


def check_reason(reason: object) -> None:
    if reason is not None and (not isinstance(reason, str) or not 1 <= len(reason) <= REASON_LENGTH_MAX):
        raise InvalidRequest("reason", f"must be a string of 1 to {REASON_LENGTH_MAX} characters")


def _check_signal(name: str, payload: Any) -> None:
    """Validate the signal now, because a later rejection by Orbit cannot be raised to the caller."""
    try:
        checked_name(name, "a signal's name", length_max=SIGNAL_NAME_LENGTH_MAX)
        # The limit on nesting applies to the whole request, whose root is level 1.
        size = len(encode_text(payload, level=2).encode())
    except ConfigError as error:
        raise InvalidRequest("name", str(error)) from None
    except InvalidJson as error:
        raise InvalidRequest("payload", str(error)) from None
    if size > SIGNAL_PAYLOAD_BYTES_MAX:
        raise InvalidRequest("payload", f"must be at most {SIGNAL_PAYLOAD_BYTES_MAX} bytes")
