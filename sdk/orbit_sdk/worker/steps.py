"""Records the steps of a running task, so that no later attempt repeats them.

Each operation is written once, as a generator that yields what it waits for: a report to Orbit (a future) or a function
call. `perform` waits for either in a thread, `aperform` in a coroutine.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Generator, Mapping, Sequence
from concurrent.futures import Future
from contextvars import ContextVar
from dataclasses import asdict, dataclass, field
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from orbit_sdk.errors import ConfigError, WaitTimeout
from orbit_sdk.instants import format_instant, parse_instant
from orbit_sdk.jsoncodec import InvalidJson, Numbers, decode, encode_text
from orbit_sdk.limits import SIGNAL_NAME_LENGTH_MAX, SIGNAL_PREFIX, STEP_RESULTS_BYTES_MAX, WAIT_SIGNALS_MAX
from orbit_sdk.names import checked_name
from orbit_sdk.worker.outcomes import DuplicateStep, Fail, Suspended, Unknown
from orbit_sdk.worker.publishing import ChildOutcome

if TYPE_CHECKING:
    from orbit_sdk.worker.context import OfferedTask

_RESULT_LEVEL = 4  # `step` is {"items": [{"result": …}]}
_LIMIT = "STEP_LIMIT"
SHORT_SECONDS = 1.0  # a shorter sleep is not worth another attempt
LONGEST_WAIT = timedelta(days=30)  # a longer sleep takes several waits
REPLAY_POLL = timedelta(seconds=30)  # a replay polls the children of its original: their end does not wake it
NO_DEFAULT: Any = object()

# Reports (name, event, result as JSON text). The future ends once that is committed, or raises what ends the attempt.
ReportStep = Callable[[str, str, str | None], Future[None]]


def _packed(task_ids: Sequence[str]) -> str:
    """Ids as base64, so that ten thousand fit into the step results of a task."""
    return b64encode(bytes.fromhex("".join(task_ids))).decode("ascii")


def _unpacked(packed: str) -> list[str]:
    text = b64decode(packed).hex()
    return [text[first : first + 32] for first in range(0, len(text), 32)]


def _changed(name: str) -> Fail:
    message = f"{name!r} was recorded as something else by an earlier attempt: give a changed step another name"
    return Fail("STEP_CHANGED", message)


@dataclass(frozen=True, slots=True)
class Call:
    """A function call. In a coroutine, one that `blocks` is moved to a thread."""

    function: Callable[..., Any]
    args: Sequence[Any] = ()
    kwargs: Mapping[str, Any] = field(default_factory=dict)
    blocks: bool = False


Work = Generator[Future[Any] | Call, Any, Any]

_inside_once: ContextVar[Steps | None] = ContextVar("orbit_inside_once", default=None)  # set during a once step


class Steps:
    """The steps of one attempt. `recorded` are those of earlier attempts, as the message `started` lists them."""

    def __init__(
        self,
        task: OfferedTask,
        recorded: Sequence[Mapping[str, Any]],
        report: ReportStep,
        *,
        in_coroutine: bool,
        now: Callable[[], datetime],
        numbers: Numbers = Numbers.EXACT,
    ) -> None:
        self.done: dict[str, Any] = {step["name"]: step.get("result") for step in recorded if step["state"] == "DONE"}
        self._report = report
        self._task_id = task.task_id
        # The server woke the task no earlier than this, whatever the local clock says.
        self._woken_at = task.available_at
        self._now = now
        self.in_coroutine = in_coroutine
        self._pause: Callable[[float], Any] = asyncio.sleep if in_coroutine else time.sleep
        self._numbers = numbers
        self.wait: dict[str, Any] = {}  # what the attempt ends for, once it has come to a wait
        self._named: set[str] = set()
        self._once_over: Future[None] | None = None  # ends with the latest once step
        self._lock = threading.Lock()

    def use(self, name: str) -> None:
        """Claim a name for one step of this attempt. Raises DuplicateStep, and ConfigError for an invalid name."""
        if checked_name(name, "a step's name").startswith(SIGNAL_PREFIX):
            raise ConfigError(f"a step's name must not begin with {SIGNAL_PREFIX!r}")
        if name in self._named:
            raise DuplicateStep(name)
        self._named.add(name)

    def _use_outside(self, name: str) -> None:
        """`use`, for operations that are not allowed inside a once step."""
        self.use(name)
        if _inside_once.get() is self:
            raise ConfigError(f"{name!r} must not stand inside of a step with once=True: put it before or behind that")

    def step(
        self,
        name: str,
        function: Callable[..., Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        *,
        once: bool,
        refused: tuple[type[BaseException], ...],
    ) -> Work:
        """See `Context.step`."""
        call = Call(function, args, kwargs)
        if once:
            return (yield from self._once(name, call, refused))
        self.use(name)
        if name in self.done:
            return self.done[name]
        result = yield call
        try:
            return (yield from self.record(name, result))
        except InvalidJson as error:
            raise Fail("INVALID_RESULT", f"the result of step {name!r} cannot be recorded: {error}") from error

    def _once(self, name: str, call: Call, refused: tuple[type[BaseException], ...]) -> Work:
        """Once steps run one at a time, also from several threads: Orbit can ask an operator about only one."""
        self._use_outside(name)
        if name in self.done:
            return self.done[name]
        over: Future[None] = Future()
        with self._lock:
            before, self._once_over = self._once_over, over
        try:
            if before is not None:
                yield before
            try:
                yield self._report(name, "BEGUN", None)
            except asyncio.CancelledError:
                yield self._report(name, "UNDONE", None)  # asked to stop before the work began
                raise
            outside = _inside_once.set(self)
            try:
                result = yield call
            except refused:
                yield self._report(name, "UNDONE", None)
                raise
            except Unknown:
                raise
            except BaseException as error:
                raise Unknown(f"step {name!r} raised {type(error).__name__}: {error}", step=name) from error
            finally:
                _inside_once.reset(outside)
            try:
                return (yield from self.record(name, result))
            except (InvalidJson, Fail) as error:
                raise Unknown(f"the result of step {name!r} cannot be recorded: {error}", step=name) from error
        finally:
            over.set_result(None)

    def sleep(self, name: str, seconds: float) -> Work:
        """See `Context.sleep`."""
        self._use_outside(name)
        if name not in self.done and seconds < SHORT_SECONDS:
            yield Call(self._pause, (max(0.0, seconds),))
            return
        until = yield from self._until(name, seconds)
        left = 0.0 if self._woken_at >= until else (until - self._now()).total_seconds()
        if left >= SHORT_SECONDS:
            raise self._suspended(until=until)
        yield Call(self._pause, (max(0.0, left),))

    def wait_for(self, name: str, seconds: float | None, default: Any) -> Work:
        """The payload of the signal. See `Context.wait_for`."""
        checked_name(name, "a signal's name", length_max=SIGNAL_NAME_LENGTH_MAX)
        self._use_outside(name)
        over, signal = f"{name}:over", SIGNAL_PREFIX + name
        self.use(over)
        if over not in self.done:
            if signal in self.done:
                return self.done[signal]
            until = None if seconds is None else (yield from self._until(name, seconds))
            if until is None or self._woken_at < until:  # only an attempt that began later knows all that came in time
                raise self._suspended(until=until, signals=[name])
            yield from self.record(over, None)  # a signal that comes from now on is too late for every later attempt
        if default is NO_DEFAULT:
            raise WaitTimeout(self._task_id, f"without the signal {name!r}", seconds or 0.0)
        return default

    def gather(
        self,
        name: str,
        count: int,
        submit: Callable[[], Sequence[str]],
        outcomes: Callable[[Sequence[str]], Sequence[ChildOutcome] | None],
    ) -> Work:
        """The outcomes of so many children, in order. See `Context.gather`."""
        self._use_outside(name)
        over = f"{name}:ended"
        self.use(over)
        if name not in self.done:
            submitted = yield Call(submit, blocks=True)
            yield from self.record(name, {"parent": self._task_id, "children": _packed(submitted)})
            raise self._suspended(children=True)  # whether they have ended already is known to Orbit
        recorded = self._recorded(name, "parent", "children")
        if len(task_ids := _unpacked(recorded["children"])) != count:
            raise _changed(name)
        is_replay = recorded["parent"] != self._task_id
        if over in self.done:
            known = [ChildOutcome(**outcome) for outcome in self.done[over]]
            if not is_replay or all(outcome.succeeded for outcome in known):
                return known
        # A replay reads unsuccessful children again: they may have been replayed too.
        found = yield Call(outcomes, (task_ids,), blocks=True)
        if found is None:
            raise self._suspended(until=self._now() + REPLAY_POLL) if is_replay else self._suspended(children=True)
        if over not in self.done:
            try:
                yield from self.record(over, [asdict(outcome) for outcome in found])
            except Fail as refusal:
                if refusal.code != _LIMIT:  # outcomes that are too large to record are read again by later attempts
                    raise
        return found

    def _suspended(
        self, *, until: datetime | None = None, signals: Sequence[str] = (), children: bool = False
    ) -> Suspended:
        """Merge the waits of a coroutine's branches into one, which ends with the first of them."""
        if until is not None:
            known = parse_instant(self.wait["until"]) if "until" in self.wait else until
            self.wait["until"] = format_instant(min(until, known, self._now() + LONGEST_WAIT))
        if signals:
            self.wait["signals"] = [*self.wait.get("signals", ()), *signals][:WAIT_SIGNALS_MAX]
        if children:
            self.wait["children"] = True
        return Suspended(self.wait)

    def _until(self, name: str, seconds: float) -> Generator[Future[Any] | Call, Any, datetime]:
        """The deadline of a wait, as the first attempt that reached it has recorded it."""
        if name not in self.done:
            yield from self.record(name, {"until": format_instant(self._now() + timedelta(seconds=seconds))})
        return parse_instant(self._recorded(name, "until")["until"])

    def _recorded(self, name: str, *members: str) -> dict[str, Any]:
        """The record of a wait. Raises Fail if the name belonged to another kind of step before."""
        recorded = self.done[name]
        if not isinstance(recorded, dict) or recorded.keys() != set(members):
            raise _changed(name)
        return recorded

    def record(self, name: str, result: Any) -> Work:
        """Record a result and return it as later attempts will see it. Raises InvalidJson, or Fail if it is refused."""
        text = encode_text(result, level=_RESULT_LEVEL)
        if len(text.encode()) > STEP_RESULTS_BYTES_MAX:  # would not even fit into a message
            raise Fail(_LIMIT, f"the result of step {name!r} has more than {STEP_RESULTS_BYTES_MAX} bytes")
        yield self._report(name, "DONE", text)
        self.done[name] = decode(text, numbers=self._numbers)
        return self.done[name]


def perform(action: Future[Any] | Call) -> Any:
    return action.result() if isinstance(action, Future) else action.function(*action.args, **action.kwargs)


async def aperform(action: Future[Any] | Call) -> Any:
    if isinstance(action, Future):
        return await _answered(action)
    if action.blocks:
        return await asyncio.to_thread(action.function, *action.args)
    result = action.function(*action.args, **action.kwargs)
    return await result if inspect.isawaitable(result) else result


async def _answered(future: Future[Any]) -> Any:
    """Wait for the answer to a report even if the handler is cancelled meanwhile: it must know what was recorded."""
    answer = asyncio.wrap_future(future)
    cancelled: asyncio.CancelledError | None = None
    while not answer.done():
        try:
            await asyncio.wait([answer])
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None and answer.exception() is None:
        raise cancelled
    return answer.result()
