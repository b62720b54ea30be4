"""Records the steps of a running task, so that no later attempt repeats them.

A step, a wait or a gather takes its name (`use`), records the exceptions that the task has caught (`move_on`), and
returns its record if it has one. Otherwise it checks for a cancel (`admit`), and runs. A hand-back, a step's backoff or
its snooze ends the attempt with `Suspended`. A *hand-back* returns the task to its queue when the worker drains.

`CaughtExceptions` learns of a step's exception from `step_ended`, records it when the task continues, and releases it
if it ends the enclosing step or the attempt.

A method that returns `Work` yields a `Call` to make or a future to wait for, such as a report's acknowledgement. Its
driver (see `work.py`) sends back the result, or throws in the exception.
"""

import asyncio
import sys
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import datetime
from functools import partial
from typing import Any, NamedTuple

from orbit_sdk.contract.limits import CALLS_PREFIX, NAME_LENGTH_MAX, SIGNAL_PREFIX
from orbit_sdk.encoding.jsoncodec import InvalidJson, Numbers
from orbit_sdk.encoding.names import checked_name
from orbit_sdk.errors import ConfigError
from orbit_sdk.models import attempt_scope, workflow_calls
from orbit_sdk.worker.databases.django_connections import has_own_transaction
from orbit_sdk.worker.outcomes import (
    STEP_CHANGED,
    Cancelled,
    ChildFailed,
    DuplicateStep,
    Fail,
    Retry,
    Snooze,
    Suspended,
    Unknown,
    prevailing_snooze,
)
from orbit_sdk.worker.workflows import step_codec, suspension
from orbit_sdk.worker.workflows.branches import BranchChildren, catch_up, current_task
from orbit_sdk.worker.workflows.call_records import CallRecords
from orbit_sdk.worker.workflows.caller import OfferedTask
from orbit_sdk.worker.workflows.cancellation import NO_CANCEL, CancelCheck
from orbit_sdk.worker.workflows.caught_exceptions import CaughtExceptions, ids_behind
from orbit_sdk.worker.workflows.child_matching import Children
from orbit_sdk.worker.workflows.gathering import Gather, GatherNames, Gathers, children_changed
from orbit_sdk.worker.workflows.journal import Journal, ReportStep
from orbit_sdk.worker.workflows.patches import PATCH_PREFIX, Patches
from orbit_sdk.worker.workflows.records import Record
from orbit_sdk.worker.workflows.step_retries import StepRetry, Tries
from orbit_sdk.worker.workflows.step_values import invalid_result
from orbit_sdk.worker.workflows.waits import SignalWaits, Waits
from orbit_sdk.worker.workflows.work import Call, Work

Store = Callable[[object], object]  # converts a step's result to its recorded form
_REFUSALS_MAX = 10  # how often a task may call a step that keeps raising Cancelled


def _exception_changed(name: str, error: Exception) -> Fail:
    problem = f"the task raised {type(error).__name__} instead of handling the recorded exception of step {name!r}"
    return Fail(STEP_CHANGED, f"{problem}: keep that exception's class, and read only its JSON attributes")


_inside_once: ContextVar[Steps | None] = ContextVar("orbit_inside_once", default=None)
_current_step: ContextVar[tuple[Steps, str] | None] = ContextVar("orbit_current_step", default=None)


class _StepCall(NamedTuple):
    function: Call
    check: CancelCheck


class Steps:
    """The steps of one attempt. `recorded` are those of earlier attempts."""

    def __init__(
        self,
        task: OfferedTask,
        recorded: Mapping[str, Record],
        report: ReportStep,
        *,
        in_coroutine: bool,
        now: Callable[[], datetime],
        numbers: Numbers = Numbers.EXACT,
        should_hand_back: Callable[[], bool] = lambda: False,
    ) -> None:
        self._journal = Journal(recorded, report, numbers)
        self._waits = Waits(task, self._journal, now)
        self._gathers = Gathers(task, self._journal, self._waits, now, numbers)
        self._gather_names = GatherNames(self._journal.done)
        self.branch_children = BranchChildren(self._journal)
        self.calls = CallRecords(self._journal)
        self._patches = Patches(task, self._journal, self.calls)
        self._reached: set[str] = set()  # the names of the records whose operations have begun
        self._signals = SignalWaits(self._journal, self._waits, now)
        self.tries = Tries(self._journal, now)
        self.done = self._journal.done
        self.require_room = self._journal.require_room
        self._report = report
        self.in_coroutine = in_coroutine
        # Whether middleware has opened a transaction around an async task, in a thread that the task cannot see.
        self.has_outer_transaction = False
        self._numbers = numbers
        self.wait = self._waits.pending  # what the task will wait for; empty until an operation suspends it
        self.open_step_error: Unknown | None = None  # what a once step raised when it stayed open
        self._used_names: set[str] = set()
        self._calls: Counter[str] = Counter()  # by step; a loop can call one again after an exception
        self.atomic_names = self._journal.atomic_names
        self._once_finished: Future[None] | None = None  # resolved when the latest once step ends
        self._caught = CaughtExceptions(self.done, self._journal.send)
        self._should_hand_back = should_hand_back
        self._hand_back: Suspended | None = None
        self._snoozes: list[Snooze] = []
        self._change: Fail | None = None  # STEP_CHANGED, which ends the attempt even if the task catches it
        self._has_own_wait = False  # A wait has raised its exception in the handler itself, and not in a branch.
        # The steps in which a thread has begun to wait. None stands for the handler.
        self._waiting_in_threads: set[str | None] = set()
        self.handler_task: asyncio.Task[object] | None = None
        self._outer_exception = sys.exception()  # A test may run the workflow while it handles one.
        self._handler_thread: int | None = None
        self._running: dict[str, str | None] = {}  # for each running step, the step that called it
        self._lock = threading.Lock()

    def enter_handler(self) -> None:
        """Record the handler's own thread, so that any other thread counts as a branch."""
        self._handler_thread = threading.get_ident()

    async def await_handler[T](self, handler: Awaitable[T]) -> T:
        """Await a coroutine handler. If a branch cancels it to hand the task back, raise the hand-back instead."""
        self.handler_task = current_task()
        try:
            return await handler
        except asyncio.CancelledError, BaseExceptionGroup:
            self.raise_if_ending()
            raise
        finally:
            self.handler_task = None

    def _pause(self, seconds: float) -> Any:
        return asyncio.sleep(seconds) if self.in_coroutine else time.sleep(seconds)

    @property
    def current(self) -> str | None:
        """The innermost step around the caller."""
        steps, name = _current_step.get() or (None, None)
        return name if steps is self else None

    @property
    def errors(self) -> list[BaseException]:
        """The steps' exceptions, whose local variables the worker frees after the attempt."""
        endings = (*self._snoozes, self.open_step_error, self._hand_back, self.tries.backoff, self._change)
        return [error for error in (*self._caught.errors, *self.tries.final_errors, *endings) if error is not None]

    @property
    def snooze(self) -> Snooze | None:
        """The snooze that ends the attempt, if any steps have snoozed. A queue's hold wins over a key's."""
        if self.open_step_error is not None:
            return None  # A snooze must not hide an unknown outcome.
        return prevailing_snooze(self._snoozes)

    def use(self, name: str) -> None:
        self.raise_if_ending()
        if self.current in self.atomic_names:
            advice = "move it before or after that step"
            raise ConfigError(f"{name!r} cannot be used inside a step with atomic=True: {advice}")
        if checked_name(name, "a step's name").startswith((SIGNAL_PREFIX, CALLS_PREFIX)):
            raise ConfigError(f"a step's name must not begin with {SIGNAL_PREFIX!r} or {CALLS_PREFIX!r}")
        if name in self._used_names:
            raise DuplicateStep(name)
        self._used_names.add(name)
        self._reached.add(name)
        attempt_scope.update(follows=name)

    def admit(self, check: CancelCheck) -> None:
        """Raise Cancelled if a cancel forbids new work, or if the lease is lost, so that no work could be recorded.

        Nothing is raised inside a once step, because interrupting it would make the task UNKNOWN.
        """
        if not self._is_inside_once_step():
            check.require_lease()
            check.before_new_work()

    def move_on(self, check: CancelCheck, step: str | None = None, *, is_sleep: bool = False) -> Work:
        """Record the exceptions that the task has caught, before a step, a wait or a child can depend on them.

        `step` and `is_sleep` describe the next operation. Sleeping or repeating the failed step is only a retry loop,
        so the exception can still be released if the loop gives up.
        """
        self.raise_if_ending()
        self.raise_if_suspended(sys.exception(), check)
        yield from self._caught.task_continues(step, is_sleep=is_sleep)
        if not self.may_be_in_step and not has_own_transaction():
            yield from self.calls.write_cancels()

    def before_call(self, handled: BaseException | None, check: CancelCheck, branch: object) -> Work:
        """Like `move_on`, for the call of another task. The arguments describe the code that makes it."""
        self.raise_if_ending()
        self.raise_if_suspended(handled, check)
        yield from self._caught.task_calls(branch)

    def exception_records(self, handled: BaseException | None) -> list[str]:
        return self._caught.records_behind(handled)

    def raise_if_suspended(self, handled: BaseException | None, check: CancelCheck) -> None:
        """Suspend code that unwinds from a wait, or has received its exception. It must run only after the wait."""
        if self._is_inside_once_step():
            return
        # A TaskGroup cancels its other branches when one waits, and so does the end of the attempt.
        is_stopped_for_wait = isinstance(handled, asyncio.CancelledError) and not check.is_undo
        if self._has_received_wait() or _is_suspension(handled) or is_stopped_for_wait:
            self._raise_wait()

    def _has_received_wait(self) -> bool:
        # Nothing shows which thread has read the outcome of another, so the code that may have started it counts.
        may_have_joined_thread = self.current in self._waiting_in_threads and not self.is_in_branch()
        return attempt_scope.current().is_suspended or may_have_joined_thread

    def _raise_wait(self) -> None:
        self.raise_if_ending()
        if self.wait:
            raise self._waits.suspended()

    def guarded(self, work: Work) -> Work:
        """Do an operation's work, and keep the task from going on if it catches a wait or STEP_CHANGED."""
        try:
            return (yield from work)
        except Suspended:
            self._has_own_wait |= not self.is_in_branch() and not self._has_received_wait()
            if self.is_in_branch() and not self.in_coroutine:
                self._waiting_in_threads.add(workflow_calls.step_name())
            suspension.mark()
            raise
        except Fail as failure:
            if failure.code == STEP_CHANGED:
                self.stop(failure)
            raise

    def stop(self, change: Fail) -> Fail:
        self._change = self._change or change
        return change

    def require_no_wait(self) -> None:
        """Raise for a handler that has returned, although one of its operations has ended the attempt."""
        self.raise_if_ending()
        if (wait := self.wait_of_branch()) is not None:
            raise self.open_step_error or wait
        if self.wait:
            advice = "catch Exception, not BaseException"
            raise Fail("WAIT_CAUGHT", f"the task caught the exception that suspends it: {advice}")

    def wait_of_branch(self) -> Suspended | None:
        return self._waits.suspended() if self.wait and not self._has_own_wait and self._hand_back is None else None

    def skipped_gathers(self) -> list[step_codec.GatherRecord]:
        """Return the gathers of earlier attempts inside the steps that this one has skipped."""
        return self._gather_names.unreached()

    def patched(self, name: str) -> bool:
        checked_name(name, "a patch's name", length_max=NAME_LENGTH_MAX - len(PATCH_PREFIX))
        if self.is_in_branch():
            raise ConfigError(f"patched({name!r}) cannot be used in a thread or an asyncio task: call it before those")
        self.raise_if_ending()
        self.raise_if_suspended(sys.exception(), NO_CANCEL)
        return self._patches.answer(name, self._reached)

    def fail(self, error: BaseException) -> Work:
        """Release the exceptions that led to `error`, which ends the attempt. Return the exception to report."""
        is_failure = isinstance(error, Exception)
        if not is_failure and not isinstance(error, Suspended):
            return error
        if self._change is not None:
            return self._change
        if is_failure and self.open_step_error is None and self._caught.has_outdated_copy():
            error = self._restart()
        try:
            error_ids = ids_behind(error)
            yield from self.calls.release_handlers(lambda handled: id(handled) in error_ids)
        except (Fail, Cancelled) as refusal:
            return refusal
        if isinstance(error, Suspended):
            return (yield from self._suspend(error))
        assert isinstance(error, Exception)  # noqa: S101 (for the type checker)
        diverged_step = self._caught.diverged_step
        if diverged_step is not None:
            return _exception_changed(diverged_step, error)
        try:
            yield from self._caught.release(error)
        except (Fail, Cancelled) as refusal:  # The release could not be written: a step limit, or a lost lease.
            return refusal
        return error

    def _suspend(self, suspended: Suspended) -> Work:
        """Choose the exception that ends a suspended attempt. Several branches can each have a reason to wait."""
        try:
            if isinstance(suspended, Snooze) and suspended not in self._snoozes:
                # The task has snoozed outside a step. If a step's exception led to that, the step must run again.
                yield from self._caught.release(suspended)
            if self.tries.final_errors:
                # Record the exception of a step that gets no further try, so that it does not run again.
                yield from self._caught.task_continues()
        except (Fail, Cancelled) as refusal:
            return refusal
        # A snooze comes first: the wait of another branch might wake its step too early, or never. `_signals.refusal`
        # fails a task that waits for more signals than Orbit watches.
        snooze = prevailing_snooze([*self._snoozes, suspended])
        return snooze or self.tries.backoff or self._signals.refusal or suspended

    def _use_outside_once_step(self, name: str) -> None:
        self.use(name)
        if self._is_inside_once_step():
            raise ConfigError(
                f"{name!r} cannot be used inside a step with once=True: move it before or after that step"
            )

    def _refuse_in_transaction(self, name: str, *other_records: str) -> None:
        """Raise ConfigError inside a transaction of the task, unless an earlier attempt has recorded the operation.

        A wait or an error inside the task's transaction would roll back steps that are recorded as done.
        """
        is_recorded = any(record in self.done for record in (name, *other_records))
        if not is_recorded and (self.has_outer_transaction or has_own_transaction()):
            problem = "whose rollback would undo steps that count as done"
            advice = "open the transaction in a step's function, not around the step or in middleware"
            raise ConfigError(f"{name!r} cannot be used inside transaction.atomic(), {problem}: {advice}")

    def step(
        self,
        name: str,
        function: Callable[..., Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        *,
        once: bool,
        refused: tuple[type[BaseException], ...],
        store: Store = lambda value: value,
        reconcile: str | None = None,
        retry: StepRetry | None = None,
        check: CancelCheck = NO_CANCEL,
    ) -> Work:
        """Return the step's recorded result, raise its recorded exception, or run its function.

        The exceptions in `refused` show that a once step has had no effect. `reconcile` describes the call of its
        reconcile function, as JSON that Orbit stores with the open step. `check` says whether a cancel forbids this
        call.
        """
        call = _StepCall(Call(function, args, kwargs), check)
        if retry is not None and retry.is_default and self._is_inside_once_step():
            retry = None  # The task's `step_retry` is ignored here, because a task cannot wait while a step is open.
        if retry is not None:
            refused = (*refused, Retry)  # `Retry` says that a once step has had no effect, and may be tried again.
        if once or retry:  # Once steps cannot be nested, and a task cannot wait for a backoff while one is open.
            self._use_outside_once_step(name)
        else:
            self.use(name)
        self._calls[name] += 1
        yield from self.move_on(check, name)

        outer_step = self.current
        # A branch's exception may be recorded without having been handled, so a branch never counts as diverged.
        caught = self._caught.recorded(name, outer_step=outer_step, in_branch=self.is_in_branch)
        if caught is not None:
            self._used_names.remove(name)  # A loop may try it again.
            caught.add_note(f"Step {name!r} raised this in an earlier attempt, and did not run again.")
            if retry is not None:  # The task's code got this exception, so the step was not to be tried again.
                self.tries.final_errors.append(caught)
            raise caught
        if name in self.done:
            result = self._journal.result_of(name)
        else:
            self._refuse_in_transaction(name)
            try:
                if once:
                    result = yield from self._run_once_step(name, call, store, refused, reconcile)
                else:
                    result = yield from self._run_repeatable_step(name, call, store)
            except Cancelled as error:  # It is not recorded, because it is about this attempt only.
                self._used_names.remove(name)
                if (check.refuses or check.cancellation.has_lost_lease) and self._calls[name] > _REFUSALS_MAX:
                    # The task keeps catching Cancelled and calling the step again, and would never stop. So it is
                    # suspended, with a wait that is already over. Orbit ends a canceled task when it waits.
                    raise self._restart() from error
                raise
            except ChildFailed:  # It has a record of its own.
                raise
            except Exception as error:
                yield from self._note_failure(name, error, retry, outer_step)
                raise
        self._caught.step_ended(name, None, outer_step=outer_step)
        return result

    def _note_failure(self, name: str, error: Exception, retry: StepRetry | None, outer_step: str | None) -> Work:
        """Remember a step's exception, in case the task catches it, and free the step's name for another call.

        Raises Suspended if the step gets another try, and Fail if the step's function has diverged.
        """
        inner_step = self._caught.diverged_step
        if inner_step is not None:
            raise _exception_changed(inner_step, error) from error
        # This releases the exceptions of the steps inside this one, whose outer step is `name`. `step_ended` then files
        # this step's own exception under the step around it.
        yield from self._caught.release(error, outer_step=name)

        if retry is not None and self.open_step_error is None:  # While a once step is open, nothing is retried.
            yield from self.tries.failed(name, error, retry)
        self._caught.step_ended(name, error, outer_step=outer_step)
        self._used_names.remove(name)

    def _run_repeatable_step(self, name: str, call: _StepCall, store: Store) -> Work:
        self.admit(call.check)
        with self._running_step(name):
            result = yield from self._call(name, call)
            try:
                return (yield from self._journal.record_result(name, store(result)))
            except InvalidJson as error:
                raise invalid_result(name, error) from error

    @contextmanager
    def _running_step(self, name: str) -> Iterator[None]:
        """Count the step as running during the block, or hand the task back if a drain asks for that."""
        with self._lock:
            if self._hand_back is None and self._should_hand_back() and self._can_hand_back():
                self._hand_back = self._restart()
                if self.handler_task is not None and self.is_in_branch():
                    # With `asyncio.gather(…, return_exceptions=True)`, the handler would go on if only this branch
                    # raised.
                    self.handler_task.cancel()
            self.raise_if_ending()
            self._running[name] = self.current
        try:
            with self._journal.room_for_step(name):
                yield
        except Snooze as snooze:
            self._snoozes.append(snooze)
            raise
        finally:
            del self._running[name]

    def _can_hand_back(self) -> bool:
        """Whether ending the attempt here interrupts no step and undoes none."""
        if self.open_step_error is not None or self._is_inside_once_step():
            return False
        other_steps = self._running.copy()
        enclosing = self.current
        while enclosing is not None:  # The steps around this call do not count.
            enclosing = other_steps.pop(enclosing, None)
        # A coroutine handler can be cancelled from a branch, but an exception in another thread might not reach it.
        can_stop_handler = self.in_coroutine or not self.is_in_branch()
        return can_stop_handler and not other_steps

    def _is_inside_once_step(self) -> bool:
        return _inside_once.get() is self

    def is_in_branch(self) -> bool:
        if self.in_coroutine:
            return self.handler_task is None or current_task() is not self.handler_task
        return threading.get_ident() != self._handler_thread

    def raise_if_ending(self) -> None:
        """Raise again if the attempt is ending, for a hand-back, a step's backoff or snooze, or STEP_CHANGED.

        Otherwise a `finally` block or another branch could record a cleanup step although the task has only paused. A
        backoff or a snooze does not interrupt a once step, because that would make the task UNKNOWN.
        """
        if self._change is not None and not self._is_inside_once_step():
            raise self._change
        if self._hand_back is None and self._caught.has_outdated_copy():
            self._hand_back = self._restart()
        backoff = self.tries.backoff
        if backoff is not None and not self._is_inside_once_step():
            raise backoff
        if self._hand_back is not None:
            raise self._hand_back
        snooze = self.snooze
        if snooze is not None and not self._is_inside_once_step():
            raise snooze

    def _restart(self) -> Suspended:
        # `woken_at` is when this attempt became due, so the wait is over and Orbit queues the task at once.
        return self._waits.suspended(until=self._waits.woken_at)

    def _call(self, name: str, call: _StepCall) -> Work:
        # The function may undo work after a cancel if its step may, and its children are numbered in the step's scope.
        own_calls = workflow_calls.in_step(name, is_first_try=self._calls[name] == 1)
        with _current_step.set((self, name)), call.check.inherited(), own_calls:
            result = yield call.function
            # The function has gone on without the outcome of a wait inside it, so its result does not count.
            if self._has_received_wait() and not self._is_inside_once_step():
                self._raise_wait()
            return result

    def _run_once_step(
        self, name: str, call: _StepCall, store: Store, refused: tuple[type[BaseException], ...], reconcile: str | None
    ) -> Work:
        # Once steps run one at a time, even in branches, because Orbit can ask about only one open step.
        finished: Future[None] = Future()
        with self._lock:
            previous_finished = self._once_finished
            self._once_finished = finished
        try:
            if previous_finished is not None:
                yield previous_finished
            self.admit(call.check)
            with self._running_step(name):
                return (yield from self._open_and_call(name, call, store, refused, reconcile))
        except Unknown as unknown:
            self.open_step_error = self.open_step_error or unknown
            raise
        finally:
            finished.set_result(None)

    def _open_and_call(
        self, name: str, call: _StepCall, store: Store, refused: tuple[type[BaseException], ...], reconcile: str | None
    ) -> Work:
        """Report a once step as BEGUN, call its function, and record the result.

        After an error the step stays open, unless the error shows that it has had no effect: one of the classes in
        `refused`, or the step's own snooze.
        """
        try:
            yield self._report(name, "BEGUN", reconcile)
        except asyncio.CancelledError:
            yield self._report(name, "UNDONE", None)  # asked to stop before the work began
            raise
        if call.check.refuses:  # The answer to the report has told of a cancel, which forbids this step.
            yield self._report(name, "UNDONE", None)
            self.admit(call.check)  # This raises Cancelled.
        try:
            with _inside_once.set(self):
                result = yield from self._call(name, call)
        except refused:
            yield self._report(name, "UNDONE", None)
            raise
        except Unknown:
            raise
        except BaseException as error:
            # The snooze of an inner step does not say that this one has had no effect.
            if isinstance(error, Snooze) and error not in self._snoozes:
                yield self._report(name, "UNDONE", None)
                raise
            raise Unknown(f"step {name!r} raised {type(error).__name__}: {error}", step=name) from error
        try:
            return (yield from self._journal.record_result(name, store(result)))
        except (InvalidJson, Fail) as error:
            if isinstance(error, Fail) and error.code == "INVALID_RESULT":
                failure = error
            else:
                failure = invalid_result(name, error)
            raise Unknown(failure.message, step=name) from error

    def sleep(self, name: str, seconds: float, check: CancelCheck = NO_CANCEL) -> Work:
        self._use_outside_once_step(name)
        self._refuse_in_transaction(name)
        yield from self.move_on(check, is_sleep=True)
        yield from self._waits.sleep(name, seconds, self._pause, partial(self.admit, check))

    def wait_for(self, signals: Sequence[str], seconds: float | None, check: CancelCheck = NO_CANCEL) -> Work:
        self.raise_if_ending()
        step = self.current
        scope = None if step is None else f"call {self._calls[step]} of {step}"
        name = self._signals.next_name(signals, scope)
        self._use_outside_once_step(name)
        self.use(step_codec.timeout_name(name))  # This reserves the name of the wait's second record.
        self._reached.update(map(step_codec.signal_name, signals))
        self._refuse_in_transaction(name, *map(step_codec.signal_name, signals))
        yield from self.move_on(check)
        return (yield from self._signals.wait(name, signals, scope, seconds, partial(self.admit, check)))

    def name_gather(self, given: str | None, children: Children, check: CancelCheck, *, strict: bool) -> Work:
        """Choose the name of a `ctx.gather`, and return work that checks the name and results in it.

        The name is chosen before the work runs, so that gathers are numbered in the order of their calls. With
        `strict`, the children must be equal to those that an earlier attempt has recorded under that name.
        """
        # Undoing has a scope of its own, so that a replay does not mistake its children for the regular ones.
        scope, in_branch = check.scope(self.current), self.is_in_branch()
        is_named_after_children = given is None and in_branch
        if is_named_after_children and not strict:
            raise ConfigError("in a thread or an asyncio task, gather(strict=False) needs a name=")
        if given is None and not in_branch and not check.is_undo:
            scope = self._scope_of_gather(scope)
        name = self._gather_names.choose(given, children, scope, in_branch=in_branch)

        def confirm() -> Work:
            if not children.tasks:
                if strict and step_codec.is_gather(self.done.get(name)):
                    raise children_changed(name)
            elif is_named_after_children and name not in self.done:
                are_behind = partial(self._gather_names.has_unreached, scope)
                yield from self.wait_for_branches(are_behind, children_changed(name), check, self._pause)
            return name

        return confirm()

    def _scope_of_gather(self, scope: str | None) -> str | None:
        """Give the handler of an exception its own scope, or its gather would take the number of a later one."""
        handled = sys.exception()
        if handled is None or handled is self._outer_exception:
            return scope
        own_scope = "\n".join([scope or "", *(self.exception_records(handled) or [type(handled).__name__])])
        # Release 2.0.0 numbered such a gather with the others, which shows in an unreached one.
        was_numbered_together = self._gather_names.has_numbered(scope) and not self._gather_names.has_numbered(
            own_scope
        )
        return scope if was_numbered_together else own_scope

    def wait_for_branches(
        self, are_behind: Callable[[], bool], error: Fail, check: CancelCheck, pause: Callable[[float], object]
    ) -> Work:
        """Wait until other branches have reached all recorded children, or raise `error` after a timeout.

        Until then, a new child may be a changed form of a recorded one, which would run twice.
        """

        def must_wait() -> bool:
            self.raise_if_ending()
            self.admit(check)
            return are_behind()

        if not (yield from catch_up(must_wait, pause)):
            # If the task waits anyway, the missing branches may have been stopped. The next attempt decides.
            raise self._waits.suspended() if self.wait else error

    def wait_for_calls(
        self, find_change: Callable[[], Fail | None], check: CancelCheck, pause: Callable[[float], object]
    ) -> Work:
        """Like `wait_for_branches`, for a call of another task. `find_change` returns None once that counts as new."""
        change = find_change()
        if change is not None:
            yield from self.guarded(self.wait_for_branches(lambda: find_change() is not None, change, check, pause))

    @property
    def may_be_in_step(self) -> bool:
        """Whether the caller is inside a step, or in a thread that a step may have started."""
        # Threads do not inherit `current`, so any running step may have started this one.
        return self.current is not None or (bool(self._running) and current_task() is None)

    def gather(self, gather: Gather, check: CancelCheck = NO_CANCEL) -> Work:
        self._use_outside_once_step(gather.name)
        self.use(step_codec.outcomes_name(gather.name))  # This reserves the name of the gather's second record.
        self._refuse_in_transaction(gather.name)
        yield from self.move_on(check)
        return (yield from self._gathers.run(gather, partial(self.admit, check)))

    def suspended_until(self, until: datetime) -> Suspended:
        return self._waits.suspended(until=until)


def _is_suspension(error: BaseException | None) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_suspension, error.exceptions))
    return isinstance(error, Suspended)
