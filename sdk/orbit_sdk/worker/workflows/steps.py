"""Records the steps of a running task, so that no later attempt repeats them.

A step, a wait or a gather takes its name (`use`), records the exceptions that the task has caught (`move_on`), and
returns its record if it has one. Otherwise it checks for a cancel (`admit`), and runs. `Ending` decides when the
attempt must end instead.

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
from datetime import datetime
from functools import partial
from typing import Any, NamedTuple

from orbit_sdk.contract import record_names
from orbit_sdk.contract.limits import CALLS_PREFIX, NAME_LENGTH_MAX, SIGNAL_PREFIX
from orbit_sdk.encoding.jsoncodec import InvalidJson, Numbers
from orbit_sdk.encoding.names import checked_name
from orbit_sdk.errors import ConfigError
from orbit_sdk.models import attempt_scope, workflow_calls
from orbit_sdk.worker.databases.django_connections import has_own_transaction
from orbit_sdk.worker.outcomes import (
    Cancelled,
    ChildFailed,
    DuplicateStep,
    Fail,
    Retry,
    Snooze,
    Suspended,
    Unknown,
    leaves_of,
)
from orbit_sdk.worker.workflows import step_codec
from orbit_sdk.worker.workflows.branches import BranchChildren, catch_up, current_task
from orbit_sdk.worker.workflows.call_records import CallRecords
from orbit_sdk.worker.workflows.caller import OfferedTask
from orbit_sdk.worker.workflows.cancellation import NO_CANCEL, CancelCheck
from orbit_sdk.worker.workflows.caught_exceptions import CaughtExceptions
from orbit_sdk.worker.workflows.child_matching import Children
from orbit_sdk.worker.workflows.ending import Ending, exception_changed
from orbit_sdk.worker.workflows.gathering import Gather, GatherNames, Gathers, children_changed
from orbit_sdk.worker.workflows.journal import Journal, ReportStep
from orbit_sdk.worker.workflows.patches import PATCH_PREFIX, Patches
from orbit_sdk.worker.workflows.place import Place
from orbit_sdk.worker.workflows.records import Record
from orbit_sdk.worker.workflows.step_retries import StepRetry, Tries
from orbit_sdk.worker.workflows.step_values import invalid_result
from orbit_sdk.worker.workflows.waits import SignalWaits, Waits
from orbit_sdk.worker.workflows.work import Call, Work

Store = Callable[[object], object]  # converts a step's result to its recorded form
_REFUSALS_MAX = 10  # how often a task may call a step that keeps raising Cancelled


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
        self.waits = Waits(task, self._journal, now)
        self._gathers = Gathers(task, self._journal, self.waits, now, numbers)
        self._gather_names = GatherNames(self._journal.done)
        self.branch_children = BranchChildren(self._journal)
        self.calls = CallRecords(self._journal)
        self._patches = Patches(task, self._journal, self.calls)
        self._reached: set[str] = set()  # the names of the records whose operations have begun
        self._signals = SignalWaits(self._journal, self.waits, now)
        self.tries = Tries(self._journal, now)
        self.done = self._journal.done
        self.announcing_commit = self._journal.announcing_commit
        self.require_room = self._journal.require_room
        self._report = report
        self.place = Place(in_coroutine=in_coroutine)
        # Whether middleware has opened a transaction around an async task, in a thread that the task cannot see.
        self.has_outer_transaction = False
        self._numbers = numbers
        self._used_names: set[str] = set()
        self._calls: Counter[str] = Counter()  # by step; a loop can call one again after an exception
        self.atomic_names = self._journal.atomic_names
        self._once_finished: Future[None] | None = None  # resolved when the latest once step ends
        self._caught = CaughtExceptions(self.done, self._journal.send)
        self.ending = Ending(self.place, self.waits, self._signals, self.tries, self._caught, self.calls)
        self._should_hand_back = should_hand_back
        self._has_failed = False  # An async handler has raised an error, and only its branches still run.
        self._outer_exception = sys.exception()  # A test may run the workflow while it handles one.
        self._running: dict[str, str | None] = {}  # for each running step, the step that called it
        self._lock = threading.Lock()

    async def await_handler[T](self, handler: Awaitable[T]) -> T:
        """Await a coroutine handler. If a branch cancels it to hand the task back, raise the hand-back instead."""
        self.place.handler_task = current_task()
        try:
            with self.ending.wait_before_errors():
                return await handler
        except BaseException as error:
            self._has_failed = any(isinstance(leaf, Exception) for leaf in leaves_of(error))
            if isinstance(error, asyncio.CancelledError | BaseExceptionGroup):
                self.ending.raise_if_ending()
            raise
        finally:
            self.place.handler_task = None

    def _pause(self, seconds: float) -> Any:
        return asyncio.sleep(seconds) if self.place.in_coroutine else time.sleep(seconds)

    def use(self, name: str) -> None:
        self.ending.raise_if_ending()
        if self.place.current in self.atomic_names:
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
        if not self.place.is_in_once_step:
            check.require_lease()
            check.before_new_work()

    def move_on(self, check: CancelCheck, step: str | None = None, *, is_sleep: bool = False) -> Work:
        """Record the exceptions that the task has caught, before a step, a wait or a child can depend on them.

        `step` and `is_sleep` describe the next operation. Sleeping or repeating the failed step is only a retry loop,
        so the exception can still be released if the loop gives up.
        """
        self.ending.raise_if_ending()
        self.ending.raise_if_suspended(sys.exception(), check)
        yield from self._caught.task_continues(step, is_sleep=is_sleep)
        if not self.may_be_in_step and not has_own_transaction():
            yield from self.calls.write_cancels()

    def record_caught(self, branch: object) -> list[Future[None]]:
        """Record the exceptions that `branch` has caught, before it calls another task."""
        return self._caught.task_calls(branch)

    def exception_records(self, handled: BaseException | None) -> list[str]:
        return self._caught.records_behind(handled)

    def skipped_gathers(self) -> list[step_codec.GatherRecord]:
        """Return the gathers of earlier attempts inside the steps that this one has skipped."""
        return self._gather_names.unreached()

    def patched(self, name: str) -> bool:
        checked_name(name, "a patch's name", length_max=NAME_LENGTH_MAX - len(PATCH_PREFIX))
        if self.place.is_in_branch():
            raise ConfigError(f"patched({name!r}) cannot be used in a thread or an asyncio task: call it before those")
        self.ending.raise_if_ending()
        self.ending.raise_if_suspended(sys.exception(), NO_CANCEL)
        return self._patches.answer(name, self._reached)

    def _use_outside_once_step(self, name: str) -> None:
        self.use(name)
        if self.place.is_in_once_step:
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
        if retry is not None and retry.is_default and self.place.is_in_once_step:
            retry = None  # The task's `step_retry` is ignored here, because a task cannot wait while a step is open.
        if retry is not None:
            refused = (*refused, Retry)  # `Retry` says that a once step has had no effect, and may be tried again.
        if once or retry:  # Once steps cannot be nested, and a task cannot wait for a backoff while one is open.
            self._use_outside_once_step(name)
        else:
            self.use(name)
        self._calls[name] += 1
        yield from self.move_on(check, name)

        outer_step = self.place.current
        # A branch's exception may be recorded without having been handled, so a branch never counts as diverged.
        caught = self._caught.recorded(name, outer_step=outer_step, in_branch=self.place.is_in_branch)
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
                    raise self.ending.restart() from error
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
            raise exception_changed(inner_step, error) from error
        # This releases the exceptions of the steps inside this one, whose outer step is `name`. `step_ended` then files
        # this step's own exception under the step around it.
        yield from self._caught.release(error, outer_step=name)

        if retry is not None and self.ending.open_step_error is None:  # While a once step is open, nothing is retried.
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
            if self.ending.hand_back is None and self._should_hand_back() and self._can_hand_back():
                self.ending.hand_back = self.ending.restart()
                if self.place.handler_task is not None and self.place.is_in_branch():
                    # With `asyncio.gather(…, return_exceptions=True)`, the handler would go on if only this branch
                    # raised.
                    self.place.handler_task.cancel()
            self.ending.raise_if_ending()
            self._running[name] = self.place.current
        try:
            with self._journal.room_for_step(name):
                yield
        except Snooze as snooze:
            self.ending.snoozes.append(snooze)
            raise
        finally:
            del self._running[name]

    def _can_hand_back(self) -> bool:
        """Whether ending the attempt here interrupts no step and undoes none."""
        if self.ending.open_step_error is not None or self.place.is_in_once_step:
            return False
        other_steps = self._running.copy()
        enclosing = self.place.current
        while enclosing is not None:  # The steps around this call do not count.
            enclosing = other_steps.pop(enclosing, None)
        # A coroutine handler can be cancelled from a branch, but an exception in another thread might not reach it.
        can_stop_handler = self.place.in_coroutine or not self.place.is_in_branch()
        return can_stop_handler and not other_steps

    def _call(self, name: str, call: _StepCall) -> Work:
        # The function may undo work after a cancel if its step may, and its children are numbered in the step's scope.
        own_calls = workflow_calls.in_step(name, is_first_try=self._calls[name] == 1)
        with self.place.in_step(name), call.check.inherited(), own_calls:
            with self.ending.wait_before_errors():
                result = yield call.function
            # The function has gone on without the outcome of a wait inside it, so its result does not count.
            if self.ending.has_received_wait() and not self.place.is_in_once_step:
                self.ending.raise_wait()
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
            self.ending.open_step_error = self.ending.open_step_error or unknown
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
            with self.place.in_once_step():
                result = yield from self._call(name, call)
        except refused:
            yield self._report(name, "UNDONE", None)
            raise
        except Unknown:
            raise
        except BaseException as error:
            # The snooze of an inner step does not say that this one has had no effect.
            if isinstance(error, Snooze) and error not in self.ending.snoozes:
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
        yield from self.waits.sleep(name, seconds, self._pause, partial(self.admit, check))

    def wait_for(self, signals: Sequence[str], seconds: float | None, check: CancelCheck = NO_CANCEL) -> Work:
        self.ending.raise_if_ending()
        step = self.place.current
        scope = None if step is None else f"call {self._calls[step]} of {step}"
        name = self._signals.next_name(signals, scope)
        self._use_outside_once_step(name)
        self.use(record_names.timeout_name(name))  # This reserves the name of the wait's second record.
        self._reached.update(map(record_names.signal_name, signals))
        self._refuse_in_transaction(name, *map(record_names.signal_name, signals))
        yield from self.move_on(check)
        return (yield from self._signals.wait(name, signals, scope, seconds, partial(self.admit, check)))

    def name_gather(self, given: str | None, children: Children, check: CancelCheck, *, strict: bool) -> Work:
        """Choose the name of a `ctx.gather`, and return work that checks the name and results in it.

        The name is chosen before the work runs, so that gathers are numbered in the order of their calls. With
        `strict`, the children must be equal to those that an earlier attempt has recorded under that name.
        """
        # Undoing has a scope of its own, so that a replay does not mistake its children for the regular ones.
        scope, in_branch = check.scope(self.place.owning_step), self.place.is_in_branch()
        # Timing decides where a branch is cancelled, so another attempt may reach other cleanup code, or none.
        handled = sys.exception() or attempt_scope.current().starter_error
        is_cleanup = in_branch and not check.is_undo and isinstance(handled, asyncio.CancelledError)
        former_scope = check.scope(self.place.current)  # Release 2.0.0 left a pool's gathers out of their step.
        if scope != former_scope and self._gather_names.is_begun_in_branch(children, former_scope):
            scope = former_scope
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
            elif is_named_after_children and is_cleanup:
                if record_names.cleanup_name(name) not in self.done:
                    yield self._journal.send(record_names.cleanup_name(name), {})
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
        has_numbered = self._gather_names.has_numbered
        return scope if has_numbered(scope) and not has_numbered(own_scope) else own_scope

    def wait_for_branches(
        self, are_behind: Callable[[], bool], error: Fail, check: CancelCheck, pause: Callable[[float], object]
    ) -> Work:
        """Wait until other branches have reached all recorded children, or raise `error` after a timeout.

        Until then, a new child may be a changed form of a recorded one, which would run twice.
        """

        def must_wait() -> bool:
            self.ending.raise_if_ending()
            self.admit(check)
            if self._has_failed and are_behind():  # The failure may have stopped the branches that are behind.
                raise asyncio.CancelledError
            return are_behind()

        if not (yield from catch_up(must_wait, pause)):
            # If the task waits anyway, the missing branches may have been stopped. The next attempt decides.
            raise self.waits.suspended() if self.waits.pending else error

    def wait_for_calls(
        self, find_change: Callable[[], Fail | None], check: CancelCheck, pause: Callable[[float], object]
    ) -> Work:
        """Like `wait_for_branches`, for a call of another task. `find_change` returns None once that counts as new."""
        change = find_change()
        if change is not None:
            yield from self.ending.guarded(
                self.wait_for_branches(lambda: find_change() is not None, change, check, pause)
            )

    @property
    def may_be_in_step(self) -> bool:
        """Whether the caller is inside a step, or in a thread that a step may have started."""
        is_outside_pool = workflow_calls.current() is None and current_task() is None  # It has inherited nothing.
        return self.place.owning_step is not None or (bool(self._running) and is_outside_pool)

    def gather(self, gather: Gather, check: CancelCheck = NO_CANCEL) -> Work:
        self._use_outside_once_step(gather.name)
        self.use(record_names.outcomes_name(gather.name))  # This reserves the name of the gather's second record.
        self._refuse_in_transaction(gather.name)
        yield from self.move_on(check)
        return (yield from self._gathers.run(gather, partial(self.admit, check)))

    def suspended_until(self, until: datetime) -> Suspended:
        return self.waits.suspended(until=until)
