"""Records the steps of a running task, so that no later attempt repeats them.

Each operation is written once, as a generator that yields what it waits for: a report to Orbit (a future) or a function
call. `perform` waits for either in a thread, `aperform` in a coroutine.
"""

from __future__ import annotations

import asyncio
import inspect
import re
import sys
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Generator, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import asdict, dataclass, field
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, TypeVar

from orbit_sdk.encoding.instants import format_instant, parse_instant
from orbit_sdk.encoding.jsoncodec import InvalidJson, Numbers, decode, encode_text
from orbit_sdk.encoding.names import checked_name
from orbit_sdk.encoding.values import marked
from orbit_sdk.errors import ConfigError, IdempotencyConflict, WaitTimeout
from orbit_sdk.limits import SIGNAL_NAME_LENGTH_MAX, SIGNAL_PREFIX, STEP_RESULTS_BYTES_MAX, WAIT_SIGNALS_MAX
from orbit_sdk.models.tasks import SubmitTask, Task
from orbit_sdk.worker.handling.branches import current_task, is_handler_thread
from orbit_sdk.worker.handling.caught_exceptions import CaughtExceptions
from orbit_sdk.worker.handling.fingerprints import Fingerprint, are_identical, digest, positions
from orbit_sdk.worker.handling.gather_parts import GatherParts, fits_step_limits, new_part, packed, unpacked
from orbit_sdk.worker.handling.publishing import BacklogFull, ChildOutcome
from orbit_sdk.worker.outcomes import Cancelled, ChildFailed, DuplicateStep, Fail, Suspended, Unknown

if TYPE_CHECKING:
    from orbit_sdk.worker.handling.context import OfferedTask

T = TypeVar("T")

_RESULT_LEVEL = 4  # `step` is {"items": [{"result": …}]}
_LIMIT = "STEP_LIMIT"
SHORT_SECONDS = 1.0  # a shorter sleep is not worth another attempt
LONGEST_WAIT = timedelta(days=30)  # a longer sleep takes several waits
REPLAY_POLL = timedelta(seconds=30)  # a replay polls the children of its original: their end does not wake it
CAPACITY_POLL_MAX = timedelta(seconds=60)  # between two tries to submit children to a full queue
NO_DEFAULT: Any = object()
STEP_CHANGED = "STEP_CHANGED"

# Workers of release 5c42f5a reject a record with an additional member, and may share tasks with this one during a
# deploy. So the kind of a wait is stored as the UTC offset of its deadline, and the fingerprint of a gather follows the
# id in `parent`. Records written by that release have the offset Z and no fingerprint.
_SLEEP, _WAIT_FOR = "-00:00", "-00:01"
_DEADLINE = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}(?:Z|(?P<kind>-00:0[01]))")
_PARENT = re.compile(r"[0-9a-f]{32}(?: \w+){0,4}")

# Reports (name, event, JSON text): the result for DONE, and the declaration of a reconcile function for BEGUN.
# The future resolves on commit, or raises the attempt's error.
ReportStep = Callable[[str, str, str | None], Future[None]]


def _changed(name: str) -> Fail:
    message = f"an earlier attempt recorded {name!r} as a different kind of step: rename the changed step"
    return Fail(STEP_CHANGED, message)


def _children_changed(name: str) -> Fail:
    advice = "give a new or changed gather its own name=, and compute values that vary in a ctx.step"
    return Fail(STEP_CHANGED, f"an earlier attempt submitted different children for {name!r}: {advice}")


def _exception_changed(name: str, error: Exception) -> Fail:
    problem = f"the task raised {type(error).__name__} instead of handling the recorded exception of step {name!r}"
    return Fail(STEP_CHANGED, f"{problem}: keep that exception's class, and read only its JSON attributes")


def _is_wait_record(value: Any) -> bool:
    """Whether the value has the form in which a sleep, a wait for a signal or a gather is recorded."""
    if not isinstance(value, dict):
        return False
    if value.keys() == {"until"}:
        return _DEADLINE.fullmatch(str(value["until"])) is not None
    return value.keys() == {"parent", "children"} and _PARENT.fullmatch(str(value["parent"])) is not None


def _result_marker(name: str) -> str:
    """The name of the record which says that step `name` returned a value that only looks like a wait's record."""
    return f"result of step {digest([name])}"


@dataclass(frozen=True, slots=True)
class Gather:
    """One call of `ctx.gather`. `site` identifies the call: its name, or else the code that led to it."""

    name: str
    children: Sequence[SubmitTask]
    site: str
    submit: Callable[[Sequence[int]], Sequence[str]]  # takes the positions of the children to submit
    read_tasks: Callable[[Sequence[str]], Sequence[Task] | None]
    read_outcomes: Callable[[Sequence[str]], Sequence[ChildOutcome] | None]
    warn: Callable[[str], None]
    strict: bool = False


@dataclass(frozen=True, slots=True)
class Call:
    """A function call. In a coroutine, one that `blocks` is moved to a thread."""

    function: Callable[..., Any]
    args: Sequence[Any] = ()
    kwargs: Mapping[str, Any] = field(default_factory=dict)
    blocks: bool = False


Work = Generator[Future[Any] | Call, Any, Any]

_inside_once: ContextVar[Steps | None] = ContextVar("orbit_inside_once", default=None)  # set during a once step
_current_step: ContextVar[tuple[Steps, str] | None] = ContextVar("orbit_current_step", default=None)


class Steps:
    """The steps of one attempt. `recorded` are those of earlier attempts, as the message `started` lists them.

    Once `should_hand_back` returns true, the attempt ends before its next step, and another worker continues the task.
    """

    def __init__(
        self,
        task: OfferedTask,
        recorded: Sequence[Mapping[str, Any]],
        report: ReportStep,
        *,
        in_coroutine: bool,
        now: Callable[[], datetime],
        numbers: Numbers = Numbers.EXACT,
        should_hand_back: Callable[[], bool] = lambda: False,
    ) -> None:
        self.done: dict[str, Any] = {step["name"]: step.get("result") for step in recorded if step["state"] == "DONE"}
        self._report = report
        self._task = task
        self._task_id = task.task_id
        # The server woke the task no earlier than this, whatever the local clock says.
        self._woken_at = task.available_at
        self._now = now
        self.in_coroutine = in_coroutine
        self._numbers = numbers
        self.wait: dict[str, Any] = {}  # what the task waits for, once the attempt is suspended
        self.open_step_error: Unknown | None = None  # what a once step raised when it stayed open
        self._deadline_texts: dict[datetime, str] = {}  # a wait is reported as it was recorded
        self._named: set[str] = set()
        self.atomic_names: set[str] = set()  # the steps that run in a transaction
        self._once_finished: Future[None] | None = None  # resolved when the latest once step ends
        self._gathers: Counter[str | None] = Counter()  # by the step that made the call, if any
        self._caught = CaughtExceptions(self.done, lambda name, value: report(name, "DONE", _encoded(name, value)))
        self._should_hand_back = should_hand_back
        self._hand_back: Suspended | None = None  # what ends the attempt, once it is being handed back
        self._handler_task: asyncio.Task[object] | None = None  # set while a coroutine handler runs
        self._running: dict[str, str | None] = {}  # for each running step, the step that called it
        self._lock = threading.Lock()

    async def await_handler(self, handler: Awaitable[T]) -> T:
        """Await a coroutine handler, which is canceled if one of its branches hands the task back."""
        self._handler_task = current_task()
        try:
            return await handler
        except (asyncio.CancelledError, BaseExceptionGroup):
            self.raise_if_handed_back()
            raise
        finally:
            self._handler_task = None

    def _pause(self, seconds: float) -> Any:
        return asyncio.sleep(seconds) if self.in_coroutine else time.sleep(seconds)

    @property
    def current(self) -> str | None:
        """The name of the step whose function is the caller, if any."""
        steps, name = _current_step.get() or (None, None)
        return name if steps is self else None

    def next_gather_name(self) -> str:
        """Number a gather. Those inside a step are counted separately, because later attempts skip them."""
        step = self.current
        unscoped = self.done.get(f"gather {self._gathers[None] + 1}", {})
        if _is_wait_record(unscoped) and "parent" in unscoped and " " not in unscoped["parent"]:
            step = None  # Records without a fingerprint were numbered across steps.
        self._gathers[step] += 1
        return f"gather {self._gathers[step]}" + ("" if step is None else f" in step {digest([step])}")

    def use(self, name: str) -> None:
        """Claim a name for one step of this attempt. Raises DuplicateStep, and ConfigError for an invalid name."""
        self.raise_if_handed_back()
        if self.current in self.atomic_names:
            advice = "move it before or after that step"
            raise ConfigError(f"{name!r} cannot be used inside a step with atomic=True: {advice}")
        if checked_name(name, "a step's name").startswith(SIGNAL_PREFIX):
            raise ConfigError(f"a step's name must not begin with {SIGNAL_PREFIX!r}")
        if name in self._named:
            raise DuplicateStep(name)
        self._named.add(name)

    def move_on(self, step: str | None = None, *, is_sleep: bool = False) -> Work:
        """Record the exceptions that the task has caught, before a step, a wait or a child can depend on them."""
        self.raise_if_handed_back()
        yield from self._caught.task_continues(step, is_sleep=is_sleep)

    def fail(self, error: BaseException) -> Work:
        """Prepare the retry of an attempt that `error` ends, and return the exception to report."""
        if not isinstance(error, Exception) or isinstance(error, Cancelled):
            return error
        if (name := self._caught.diverged_step) is not None:
            return _exception_changed(name, error)
        try:
            yield from self._caught.release(error)
        except (Fail, Cancelled) as refusal:  # a step limit, or a lost lease
            return refusal
        return error

    def _use_outside_once_step(self, name: str) -> None:
        """`use`, for operations that are not allowed inside a once step."""
        self.use(name)
        if _inside_once.get() is self:
            raise ConfigError(
                f"{name!r} cannot be used inside a step with once=True: move it before or after that step"
            )

    def step(
        self,
        name: str,
        function: Callable[..., Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        *,
        once: bool,
        refused: tuple[type[BaseException], ...],
        reconcile: str | None = None,
    ) -> Work:
        """See `Context.step`."""
        call = Call(function, args, kwargs)
        (self._use_outside_once_step if once else self.use)(name)
        yield from self.move_on(name)
        outer_step = self.current
        if (caught := self._caught.recorded(name, outer_step=outer_step, in_branch=self._is_in_branch)) is not None:
            self._named.remove(name)
            caught.add_note(f"Step {name!r} raised this in an earlier attempt, and did not run again.")
            raise caught
        if name in self.done:
            result = self._result_of(name)
        else:
            try:
                result = yield from (
                    self._once(name, call, refused, reconcile) if once else self._repeatable(name, call)
                )
            except (Cancelled, ChildFailed):  # One is about this attempt only, and the other has a record of its own.
                raise
            except Exception as error:
                if (inner_step := self._caught.diverged_step) is not None:
                    raise _exception_changed(inner_step, error) from error
                yield from self._caught.release(error, outer_step=name)
                self._caught.step_ended(name, error, outer_step=outer_step)
                self._named.remove(name)  # A loop may try it again.
                raise
        self._caught.step_ended(name, None, outer_step=outer_step)
        return result

    def _repeatable(self, name: str, call: Call) -> Work:
        with self._begin(name):
            result = yield from self._call(name, call)
            try:
                return (yield from self._record_result(name, result))
            except InvalidJson as error:
                raise Fail("INVALID_RESULT", f"the result of step {name!r} cannot be recorded: {error}") from error

    @contextmanager
    def _begin(self, name: str) -> Iterator[None]:
        """Count a step as running until it is recorded. Raises Suspended if it is left to another worker."""
        with self._lock:
            if self._hand_back is None and self._should_hand_back() and self._can_hand_back():
                self._hand_back = self._suspended(until=self._woken_at)  # a wait that is already over
                if self._handler_task is not None and self._is_in_branch():
                    # With `return_exceptions`, the handler would take the branch's exception for the step's outcome.
                    self._handler_task.cancel()
            self.raise_if_handed_back()
            self._running[name] = self.current
        try:
            yield
        finally:
            del self._running[name]

    def _can_hand_back(self) -> bool:
        """Whether ending the attempt here interrupts no step and undoes none."""
        if self.open_step_error is not None or _inside_once.get() is self:
            return False
        others, enclosing = self._running.copy(), self.current
        while enclosing is not None:
            enclosing = others.pop(enclosing, None)
        reaches_handler = self.in_coroutine or not self._is_in_branch()
        return reaches_handler and not others and not _is_in_transaction()

    def _is_in_branch(self) -> bool:
        return current_task() is not self._handler_task if self.in_coroutine else not is_handler_thread()

    def raise_if_handed_back(self) -> None:
        """Keeps `finally` blocks, and code that has caught the hand-back, from doing anything that Orbit records."""
        if self._hand_back is not None:
            raise self._hand_back

    def _call(self, name: str, call: Call) -> Work:
        reset_token = _current_step.set((self, name))
        try:
            return (yield call)
        finally:
            _current_step.reset(reset_token)

    def _result_of(self, name: str) -> Any:
        """The recorded result of a step. Raises Fail if the name belonged to a wait before."""
        if _is_wait_record(self.done[name]) and _result_marker(name) not in self.done:
            raise _changed(name)
        return self.done[name]

    def _record_result(self, name: str, result: Any) -> Work:
        is_ambiguous = isinstance(result, dict) and (result.keys() == {"until"} or _is_wait_record(result))
        if is_ambiguous and _result_marker(name) not in self.done:
            yield from self.record(_result_marker(name), None)
        return (yield from self.record(name, result))

    def _once(self, name: str, call: Call, refused: tuple[type[BaseException], ...], reconcile: str | None) -> Work:
        """Once steps run one at a time, also from several threads: Orbit can ask an operator about only one."""
        if not callable(call.function):  # Once the step is open, any error makes the task UNKNOWN.
            raise TypeError(
                f"step {name!r} needs a function, not {type(call.function).__name__}: do not call it yourself"
            )
        finished: Future[None] = Future()
        with self._lock:
            before, self._once_finished = self._once_finished, finished
        try:
            if before is not None:
                yield before
            with self._begin(name):
                return (yield from self._open_and_call(name, call, refused, reconcile))
        except Unknown as unknown:
            self.open_step_error = self.open_step_error or unknown
            raise
        finally:
            finished.set_result(None)

    def _open_and_call(
        self, name: str, call: Call, refused: tuple[type[BaseException], ...], reconcile: str | None
    ) -> Work:
        try:
            yield self._report(name, "BEGUN", reconcile)
        except asyncio.CancelledError:
            yield self._report(name, "UNDONE", None)  # asked to stop before the work began
            raise
        reset_token = _inside_once.set(self)
        try:
            result = yield from self._call(name, call)
        except refused:
            yield self._report(name, "UNDONE", None)
            raise
        except Unknown:
            raise
        except BaseException as error:
            raise Unknown(f"step {name!r} raised {type(error).__name__}: {error}", step=name) from error
        finally:
            _inside_once.reset(reset_token)
        try:
            return (yield from self._record_result(name, result))
        except (InvalidJson, Fail) as error:
            raise Unknown(f"the result of step {name!r} cannot be recorded: {error}", step=name) from error

    def sleep(self, name: str, seconds: float) -> Work:
        """See `Context.sleep`."""
        self._use_outside_once_step(name)
        yield from self.move_on(is_sleep=True)
        if name not in self.done and seconds < SHORT_SECONDS:
            yield Call(self._pause, (max(0.0, seconds),))
            return
        until = yield from self._until(name, seconds, _SLEEP)
        left = 0.0 if self._woken_at >= until else (until - self._now()).total_seconds()
        if left >= SHORT_SECONDS:
            raise self._suspended(until=until)
        yield Call(self._pause, (max(0.0, left),))

    def wait_for(self, name: str, seconds: float | None, default: Any) -> Work:
        """The payload of the signal. See `Context.wait_for`."""
        checked_name(name, "a signal's name", length_max=SIGNAL_NAME_LENGTH_MAX)
        self._use_outside_once_step(name)
        timeout_step, signal = f"{name}:over", SIGNAL_PREFIX + name
        self.use(timeout_step)
        yield from self.move_on()
        if timeout_step not in self.done:
            if signal in self.done:
                return self.done[signal]
            until = None if seconds is None else (yield from self._until(name, seconds, _WAIT_FOR))
            if until is None or self._woken_at < until:  # Only an attempt woken after the deadline has all signals.
                raise self._suspended(until=until, signals=[name])
            yield from self.record(timeout_step, None)  # Record the timeout, so later attempts ignore a late signal.
        if default is NO_DEFAULT:
            raise WaitTimeout(self._task_id, f"without the signal {name!r}", seconds or 0.0)
        return default

    def gather(self, gather: Gather) -> Work:
        """The outcomes of the children, in order. See `Context.gather`."""
        name = gather.name
        self._use_outside_once_step(name)
        self.use(f"{name}:ended")
        yield from self.move_on()
        if name not in self.done:
            yield from self._submit_children(gather)
            raise self._suspended(children=True)  # Orbit wakes the task at once if they have already ended.
        recorded = self._recorded(name, "parent", "children")
        parent_id, _, recorded_fingerprint = recorded["parent"].partition(" ")
        task_ids = unpacked(recorded["children"])
        order = yield from self._match(gather, task_ids, recorded_fingerprint)
        outcomes = yield from self._outcomes(gather, task_ids, is_replay=parent_id != self._task_id)
        return [outcomes[position] for position in order]

    def _submit_children(self, gather: Gather) -> Work:
        """Submit the children and record the gather. If a queue fills up, wait for capacity instead."""
        fingerprint = Fingerprint.of(gather.children, gather.site, int(time.time()))
        parts = GatherParts(gather.name, self.done)
        if not parts.have_order(fingerprint.ordered):
            raise _children_changed(gather.name)
        task_ids = parts.task_ids
        missing = [position for position in range(len(gather.children)) if position not in task_ids]
        try:
            submitted = yield Call(gather.submit, (missing,), blocks=True)
        except IdempotencyConflict as conflict:  # An attempt was lost between submitting and recording.
            raise _children_changed(gather.name) from conflict
        except BacklogFull as full:
            accepted = {missing[index]: task_id for index, task_id in full.accepted.items()}
            yield from self._wait_for_capacity(gather, parts, new_part(self._task_id, fingerprint.ordered, accepted))
            raise full.refusal from None
        task_ids.update(zip(missing, submitted, strict=True))
        children = packed([task_ids[position] for position in sorted(task_ids)])
        parent_id = parts.first_parent_id or self._task_id
        yield from self.record(gather.name, {"parent": f"{parent_id} {fingerprint}", "children": children})

    def _wait_for_capacity(self, gather: Gather, parts: GatherParts, part: Mapping[str, Any]) -> Work:
        """Record the children that this attempt added, and suspend the task. Returns only if the task must not wait."""
        if part["ids"]:
            if fits_step_limits(part, self.done, len(gather.children)):
                yield from self.record(parts.next_step_name, part)
                raise self._suspended(until=self._now() + CAPACITY_POLL_MAX, children=True) from None
        # Parents that waited before their first child could fill the queue themselves, and wait for each other.
        elif parts.has_part_of(self._task_id):
            # Other tasks fill the queue, and their end does not wake this one.
            pause = min(timedelta(seconds=self._task.attempt), CAPACITY_POLL_MAX)
            raise self._suspended(until=self._now() + pause) from None

    def _match(self, gather: Gather, task_ids: Sequence[str], fingerprint: str) -> Work:
        """For each child, its position among the recorded ones. Raises Fail if the children differ."""
        if len(task_ids) != len(gather.children):
            raise _children_changed(gather.name)
        same_order = range(len(task_ids))
        if fingerprint:
            before = Fingerprint.parse(fingerprint)
            now = Fingerprint.of(gather.children, gather.site, before.since)
            if now.ordered == before.ordered:
                return same_order
            if now.unordered != before.unordered:
                if now.masked != before.masked:
                    raise _children_changed(gather.name)
                yield from self._accept_loose_match(gather)
                return same_order
        # The order has changed or the record has no fingerprint, so the submitted tasks themselves are compared.
        submitted = yield Call(gather.read_tasks, (task_ids,), blocks=True)
        if submitted is None and not fingerprint:
            return same_order  # They have been pruned, and only their number is left to compare.
        if submitted is None or (order := positions(gather.children, submitted)) is None:
            raise _children_changed(gather.name)
        if not are_identical(gather.children, submitted):
            yield from self._accept_loose_match(gather)
        return order

    def _accept_loose_match(self, gather: Gather) -> Work:
        """Report children that differ from the submitted ones in UUIDs or timestamps. A strict gather raises Fail."""
        if gather.strict:
            raise _children_changed(gather.name)
        gather.warn(
            f"The children of {gather.name!r} have other UUIDs or timestamps than those of an earlier attempt, and get "
            "the earlier children's results. Compute these values in a step, and pass strict=True to gather()."
        )
        yield from self._record_if_it_fits(f"loose match of gather {digest([gather.name])}", None)

    def _record_if_it_fits(self, name: str, result: object) -> Work:
        if name not in self.done:
            try:
                yield from self.record(name, result)
            except Fail as refusal:
                if refusal.code != _LIMIT:
                    raise

    def _outcomes(self, gather: Gather, task_ids: Sequence[str], *, is_replay: bool) -> Work:
        outcomes_step = f"{gather.name}:ended"
        if outcomes_step in self.done:
            known = [ChildOutcome(**outcome) for outcome in self.done[outcomes_step]]
            if not is_replay or all(outcome.succeeded for outcome in known):
                return known
        # A replay reads unsuccessful children again: they may have been replayed too.
        found = yield Call(gather.read_outcomes, (task_ids,), blocks=True)
        if found is None:
            raise self._suspended(until=self._now() + REPLAY_POLL) if is_replay else self._suspended(children=True)
        outcomes = [asdict(outcome) for outcome in found]
        yield from self._record_if_it_fits(outcomes_step, outcomes)  # Otherwise, later attempts read them again.
        # Numbers get the types with which a later attempt reads them from the record.
        return [ChildOutcome(**decode(encode_text(marked(outcome)), numbers=self._numbers)) for outcome in outcomes]

    def suspended_until(self, until: datetime) -> Suspended:
        """The exception that ends the attempt, for a step that cannot run yet."""
        return self._suspended(until=until)

    def _suspended(
        self, *, until: datetime | None = None, signals: Sequence[str] = (), children: bool = False
    ) -> Suspended:
        """Merge the waits of a coroutine's branches into one, which ends with the first of them."""
        if until is not None:
            known = parse_instant(self.wait["until"]) if "until" in self.wait else until
            first = min(until, known, self._now() + LONGEST_WAIT)
            self.wait["until"] = self._deadline_texts.get(first) or format_instant(first)
        if signals:
            self.wait["signals"] = [*self.wait.get("signals", ()), *signals][:WAIT_SIGNALS_MAX]
        if children:
            self.wait["children"] = True
        return Suspended(self.wait)

    def _until(self, name: str, seconds: float, kind: str) -> Generator[Future[Any] | Call, Any, datetime]:
        """The deadline of a wait, as the first attempt that reached it has recorded it."""
        if name not in self.done:
            zone = datetime.strptime(kind, "%z").tzinfo
            deadline = (self._now() + timedelta(seconds=seconds)).astimezone(zone)
            yield from self.record(name, {"until": f"{deadline:%Y-%m-%dT%H:%M:%S.%f}{kind}"})
        text = str(self._recorded(name, "until")["until"])
        if (match := _DEADLINE.fullmatch(text)) is not None and match["kind"] not in (None, kind):
            raise _changed(name)
        try:
            until = parse_instant(text)
        except ValueError as error:
            raise _changed(name) from error
        self._deadline_texts[until] = text
        return until

    def _recorded(self, name: str, *members: str) -> dict[str, Any]:
        """The record of a wait. Raises Fail if the name belonged to another kind of step before."""
        recorded = self.done[name]
        if not isinstance(recorded, dict) or recorded.keys() != set(members) or _result_marker(name) in self.done:
            raise _changed(name)
        return recorded

    def record(self, name: str, result: Any) -> Work:
        """Record a result and return it as later attempts will see it. Raises InvalidJson, or Fail if it is refused."""
        text = _encoded(name, result)
        yield self._report(name, "DONE", text)
        self.done[name] = decode(text, numbers=self._numbers)
        return self.done[name]


def _encoded(name: str, result: object) -> str:
    text = encode_text(marked(result), level=_RESULT_LEVEL)
    if len(text.encode()) > STEP_RESULTS_BYTES_MAX:  # would not even fit into a message
        raise Fail(_LIMIT, f"the result of step {name!r} has more than {STEP_RESULTS_BYTES_MAX} bytes")
    return text


def _is_in_transaction() -> bool:
    """Whether an exception would roll back a Django transaction, with the queries of steps that are recorded."""
    if "django.db" not in sys.modules or not sys.modules["django.conf"].settings.configured:
        return False
    return any(one.in_atomic_block for one in sys.modules["django.db"].connections.all(initialized_only=True))


def perform(action: Future[Any] | Call) -> Any:
    return action.result() if isinstance(action, Future) else action.function(*action.args, **action.kwargs)


async def aperform(action: Future[Any] | Call) -> Any:
    if isinstance(action, Future):
        return await _acknowledged(action)
    if action.blocks:
        # Let the other branches start. On Python 3.14, awaiting a thread that has already finished does not yield.
        await asyncio.sleep(0)
        return await asyncio.to_thread(action.function, *action.args)
    result = action.function(*action.args, **action.kwargs)
    return await result if inspect.isawaitable(result) else result


async def _acknowledged(future: Future[Any]) -> Any:
    """Wait for a report's acknowledgement even if the handler is cancelled, so that it knows what was recorded."""
    acknowledgement = asyncio.wrap_future(future)
    cancelled: asyncio.CancelledError | None = None
    while not acknowledgement.done():
        try:
            await asyncio.wait([acknowledgement])
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None and acknowledgement.exception() is None:
        raise cancelled
    return acknowledgement.result()
