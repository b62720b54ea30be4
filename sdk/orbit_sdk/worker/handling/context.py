"""Defines `ctx`, the first argument of a handler.

Its private members are hidden from handlers, but the worker uses them. Integrations go through `AttemptState`. Steps
and waits are `Work` generators, which `drive` runs in a thread and `adrive` in a coroutine.
"""

import asyncio
import inspect
import logging
import threading
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractContextManager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import cached_property, partial
from numbers import Real
from typing import Any, Unpack

lazy from asgiref.sync import sync_to_async

from orbit_sdk.client.driven import adrive, drive
from orbit_sdk.contract.limits import PROGRESS_MESSAGE_LENGTH_MAX
from orbit_sdk.encoding.names import result_id_field
from orbit_sdk.encoding.text_forms import seconds_of
from orbit_sdk.errors import ConfigError, IdempotencyConflict, InvalidRequest, WaitTimeout
from orbit_sdk.models import attempt_scope, workflow_calls
from orbit_sdk.models.tasks import Accepted, RetryPolicy, SubmitTask, checked_retry
from orbit_sdk.worker.databases.django_connections import is_in_a_django_project
from orbit_sdk.worker.handling.atomic import atomic_step
from orbit_sdk.worker.handling.child_calls import (
    child_changed,
    gather_children,
    has_separate_transaction,
    publish_child,
)
from orbit_sdk.worker.handling.child_types import apublish_method, child_method, gather_method, publish_method
from orbit_sdk.worker.handling.logs import ContextLog
from orbit_sdk.worker.outcomes import Cancelled, Died, Fail, Suspended, clean_message
from orbit_sdk.worker.workflows.caller import OfferedTask as OfferedTask
from orbit_sdk.worker.workflows.cancellation import REQUESTED, CancelCheck, Cancellation
from orbit_sdk.worker.workflows.children import ChildKeys, TaskDefinition, adopt, build_child
from orbit_sdk.worker.workflows.children import ChildOptions as ChildOptions
from orbit_sdk.worker.workflows.enqueues import Enqueues
from orbit_sdk.worker.workflows.interruption import Interruption
from orbit_sdk.worker.workflows.publishing import ChildPublisher
from orbit_sdk.worker.workflows.step_options import (
    After,
    Reconcile,
    Refused,
    StepFunction,
    StepOptions,
    StepRunner,
    exception_classes,
    not_callable,
    refuse_options,
)
from orbit_sdk.worker.workflows.step_retries import StepRetry
from orbit_sdk.worker.workflows.step_values import StepValues
from orbit_sdk.worker.workflows.steps import Steps
from orbit_sdk.worker.workflows.task_groups import TaskGroups
from orbit_sdk.worker.workflows.ungathered import Ungathered, not_gathered, without
from orbit_sdk.worker.workflows.waits import NO_DEFAULT, checked_signals
from orbit_sdk.worker.workflows.work import CoroutineSteps, Work, aperform, perform

Progress = tuple[int, str | None]


class Context:
    """The context of a running attempt. It is safe to use from threads that the handler starts."""

    def __init__(
        self,
        *,
        attempt_id: str,
        fencing_token: str,
        task: OfferedTask,
        publisher: ChildPublisher | None = None,
        on_progress: Callable[[Progress], None] = lambda progress: None,
        on_log: Callable[[str], None] = lambda text: None,
    ) -> None:
        self.attempt_id = attempt_id
        self.fencing_token = fencing_token
        self.task = task
        self.started_at = time.time()
        self.args: list[Any] = []  # of a Django task or an App task; middleware can change them
        self.kwargs: dict[str, Any] = {}
        self._may_retry = True  # false after an exception that the task's `retry_on` does not list
        self._retry_requested = False  # true after an exception that `retry_on` lists, or after Retry
        self._is_async = False  # whether the handler is a coroutine
        self._has_middleware_transaction = False  # apart from the transaction of atomic work
        self._publisher = publisher
        self._report_progress = on_progress
        self._write_log = on_log
        self._steps: Steps | None = None  # None unless the handler has `steps=True`
        self._adapt_step: Callable[[StepFunction], StepFunction] = lambda function: function
        self._step_values = StepValues  # converts steps' results to JSON and back
        self._step_retry: RetryPolicy | None = None
        self._retry_on: tuple[type[BaseException], ...] | None = None
        self._coroutine_steps = CoroutineSteps()
        # The functions that convert children's results, by handler and version.
        self._result_readers: dict[tuple[str, str], Callable[[Any], Any]] = {}
        self._cancelled: threading.Event | None = None  # created by the first `wait_cancelled`
        self._on_cancel: Callable[[], object] = lambda: None
        self._cancellation = Cancellation()  # decides which operations may still begin after a cancel
        self._interruption = Interruption(self._cancellation, self._coroutine_steps)
        self._task_groups = TaskGroups(self._coroutine_steps)
        self._child_keys = ChildKeys(task.task_id)
        self._conflicts: list[IdempotencyConflict] = []  # raised by calls of `publish` without a key
        self._ungathered = Ungathered()
        self._lock = threading.Lock()

    def __repr__(self) -> str:
        return f"<Context of attempt {self.attempt_id}, {self.task!r}>"

    @property
    def attempt(self) -> int:
        """The attempt number, starting at 1."""
        return self.task.attempt

    @property
    def priority(self) -> int:
        """The task's priority, fixed at submission. A larger value is more urgent."""
        return self.task.priority

    @property
    def tags(self) -> tuple[str, ...]:
        """The task's tags, including those that it has inherited."""
        return tuple(self.task.tags)

    @property
    def cancelled(self) -> bool:
        """Whether the attempt should stop because of a cancellation, deadline, timeout or lost lease.

        Code that has seen a cancellation here may still begin steps and child tasks, to undo its work.
        """
        self._cancellation.notice()
        if self._cancellation.reason is None:
            return False
        if workflow_calls.current() is not None:
            attempt_scope.update(has_seen_stop=True)
        return True

    @property
    def cancel_reason(self) -> str | None:
        """REQUESTED, DEADLINE, ATTEMPT_TIMEOUT, LEASE_LOST (the task may be running elsewhere), or None."""
        return self._cancellation.reason

    def check_cancelled(self) -> bool:
        """Whether the attempt should stop; `cancelled` as a method."""
        return self.cancelled

    def raise_if_cancelled(self) -> None:
        """Raise Cancelled if the attempt should stop. The attempt is then reported as CANCELED."""
        if self._cancellation.reason is not None:
            self._cancellation.has_noticed = True
            raise Cancelled(self._cancellation.reason)

    def wait_cancelled(self, timeout: float | None = None) -> bool:
        """Sleep for up to `timeout` seconds, returning early if the attempt should stop."""
        with self._lock:
            if self._cancelled is None:
                self._cancelled = threading.Event()
                if self._cancellation.reason is not None:
                    self._cancelled.set()
        return self._cancelled.wait(timeout)

    def _cancel(self, reason: str) -> None:
        """Ask the handler to stop. The first reason is kept, unless the lease is lost later."""
        with self._lock:
            is_new_request = reason == REQUESTED and not self._cancellation.is_requested
            self._cancellation.is_requested |= reason == REQUESTED
            self._cancellation.has_lost_lease |= reason == "LEASE_LOST"
            if self._cancellation.reason is None or reason == "LEASE_LOST":
                self._cancellation.reason = reason
            if self._cancelled is not None:
                self._cancelled.set()
        if is_new_request:
            self._interruption.request()
        self._on_cancel()

    @property
    def deadline(self) -> datetime | None:
        """The earlier of the task's deadline and the attempt's timeout."""
        moments = [] if self.task.deadline_at is None else [self.task.deadline_at]
        if self.task.attempt_timeout_ms is not None:
            started = datetime.fromtimestamp(self.started_at, UTC)
            moments.append(started + timedelta(milliseconds=self.task.attempt_timeout_ms))
        return min(moments, default=None)

    @property
    def remaining_seconds(self) -> float | None:
        """Seconds until `deadline` by the local clock, never negative. None if there is no deadline."""
        deadline = self.deadline
        return None if deadline is None else max(0.0, (deadline - datetime.now(UTC)).total_seconds())

    def progress(self, percent: float | Decimal, message: str | None = None) -> None:
        """Report progress from 0 to 100. A fractional percentage is rounded down.

        The first report is sent immediately. After that, the latest is sent about once a second, so it is safe to call
        in a loop. A message is shortened to 1000 characters. Raises InvalidRequest if the percentage is out of range.
        """
        number: Any = float(percent) if isinstance(percent, Decimal) else percent
        is_number = isinstance(number, Real) and not isinstance(number, bool)
        if not is_number or not 0 <= number < 101:  # A sum of floats can end just above 100.
            raise InvalidRequest("percent", "must be a number from 0 to 100")
        if message is not None:
            with self.task.masking():
                message = clean_message(message)
            if len(message) > PROGRESS_MESSAGE_LENGTH_MAX:
                message = message[: PROGRESS_MESSAGE_LENGTH_MAX - 1] + "…"
        self._report_progress((int(number), message))

    @cached_property
    def log(self) -> logging.LoggerAdapter[logging.Logger]:
        """A logger whose INFO and higher messages also appear on the task's admin page, whatever the logging setup.

        Records have `task_id`, `attempt_id`, `attempt` and `handler` attributes. Messages include the first two.
        For a Django task from the outbox, both also have `result_id`.
        """
        ids = {"task_id": self.task.task_id, "attempt_id": self.attempt_id, **result_id_field(self.task.payload)}
        return ContextLog(
            self._write_log, {**ids, "attempt": self.attempt, "handler": self.task.handler}, self.task.masking
        )

    def step[**P, R](self, name: str, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run `function(*args, **kwargs)` as a durable step. In a coroutine, use `await ctx.step(…)`.

        The result is recorded under `name`. It is a JSON value, a type that the function's annotation names, or in a
        Django task a result of `enqueue()`. Later attempts get that result without calling the function. It runs again
        if the worker is lost before the result is recorded; `using` has options against that.

        If the task catches the function's exception and continues with a step, a wait or a child, later attempts get a
        copy of that exception without calling the function.

        Raises DuplicateStep if this attempt has already used `name`, except for a step that raised an exception.
        After a cancel, a new step, wait, child or call raises Cancelled, except while that exception is being handled.
        """
        refuse_options(name, kwargs)
        result: R = self._step(StepOptions(), name, function, *args, **kwargs)
        return result

    def using(
        self,
        *,
        once: bool = False,
        refused: Refused = (),
        atomic: bool | str = False,
        reconcile: Reconcile = None,
        reconcile_after: After = None,
        retry: RetryPolicy | int | None = None,
    ) -> StepRunner:
        """Give a step options: `ctx.using(once=True).step("charge", charge, order_id)`. The context is unchanged.

        Use `once=True` for work that must not run twice, such as charging a card. The start is recorded first. If the
        worker is then lost or the function raises, the task is UNKNOWN until an operator reconciles it. `refused` lists
        exceptions that mean the step had no effect: they propagate, and the step can be retried.

        With `reconcile=`, a worker calls that module-level function with the step's arguments (JSON values) instead of
        waiting for an operator. It returns Done, NotDone or None. NotDone counts only after `reconcile_after=`.

        With `atomic=True` or a database's alias, the function's writes to a Django database commit exactly once.

        `retry` (a number of tries or a RetryPolicy) retries the step without using the task's attempts or holding a
        slot. The exception of the last try reaches the task, and fails it unless it is caught. With `once=True`, only
        `Retry` and the exceptions in `refused` are retried.
        """
        if refused and not once:
            raise ConfigError("refused needs once=True")
        return StepRunner(partial(self._step, StepOptions(once, refused, atomic, reconcile, reconcile_after, retry)))

    def _step(self, options: StepOptions, name: str, function: StepFunction, /, *args: Any, **kwargs: Any) -> Any:
        """Apply the options to the function, and run it as a step."""
        steps = self._require_steps()
        is_recorded = isinstance(name, str) and name in steps.done
        if not is_recorded and not callable(function):
            raise not_callable(name, function)
        if inspect.iscoroutinefunction(function) and not steps.place.in_coroutine:
            raise ConfigError(f"step {name!r} is a coroutine function: define the task with `async def` and await it")
        once = options.once
        reconcile = options.declaration(name, args, kwargs)
        retry = self._retry_of_step(name, options.retry)
        values = self._step_values(name, function)
        is_atomic = options.atomic is not False
        store: Callable[[object], object] = partial(self._require_gathered_in, name, values.store)
        if is_atomic:
            function = atomic_step(self, steps, name, function, options.atomic, once=once, store=store)
            store = lambda value: value  # noqa: E731 (The step converts its result itself, before its commit.)
        function = self._adapt_step(function)
        refused = exception_classes(options.refused)
        check = self._cancellation.check_for_caller()
        if steps.place.in_coroutine:
            function = self._interruption.step(function, is_protected=once or is_atomic or check.is_undo)
        run_step = partial(steps.step, once=once, refused=refused, store=store, reconcile=reconcile, retry=retry)

        def work() -> Work:
            self._ungathered.forget(name)  # Those of an earlier try, which failed before it could gather them.
            recorded = yield from run_step(name, function, args, kwargs, check=check)
            return values.restore(recorded)

        return self._run(work())

    def _retry_of_step(self, name: str, given: object) -> StepRetry | None:
        policy = self._step_retry if given is None else checked_retry(given, f"step {name!r}: retry")
        if policy is None:
            return None
        return StepRetry(self, policy, is_default=given is None, retry_on=self._retry_on, may_run_at=self._may_run_at)

    def _may_run_at(self, moment: datetime) -> bool:
        """Whether a step may be retried at `moment`. If not, the task gets its exception, and can still clean up."""
        is_in_time = self.task.deadline_at is None or moment < self.task.deadline_at
        return is_in_time and self._may_retry and self._cancellation.reason not in ("REQUESTED", "DEADLINE")

    def sleep(self, name: str, duration: float | timedelta) -> Any:
        """Suspend the task for a duration (seconds or a timedelta) without holding a worker slot.

        The attempt ends here. The handler later restarts from the top and skips its recorded steps. A sleep shorter
        than one second does not end the attempt. In a coroutine, use `await ctx.sleep(…)`.
        """
        check = self._cancellation.check_for_caller()
        return self._run(self._require_steps().sleep(name, float(seconds_of(duration)), check))

    def wait_for(self, name: str, *, timeout: float | timedelta | None = None, default: Any = NO_DEFAULT) -> Any:
        """Wait for a signal (see `client.signal_task`) without holding a worker slot, and return its payload.

        After `timeout` (seconds or a timedelta), return `default` if given, or raise WaitTimeout. Later attempts see
        the same outcome. After a timeout, you can wait for the signal again. In a coroutine, use
        `await ctx.wait_for(…)`.
        """
        check = self._cancellation.check_for_caller()
        return self._run(self._wait_for([name], timeout, default, check, with_name=False))

    def wait_for_any(
        self, names: Iterable[str], *, timeout: float | timedelta | None = None, default: Any = NO_DEFAULT
    ) -> Any:
        """Wait for the first of up to 16 signals, and return `(name, payload)`. Otherwise it is like `wait_for`.

        `default` replaces the whole pair, so pass one such as `(None, None)` if you unpack the result.
        """
        check = self._cancellation.check_for_caller()
        return self._run(self._wait_for(names, timeout, default, check, with_name=True))

    def _wait_for(
        self,
        names: Iterable[str],
        timeout: float | timedelta | None,
        default: Any,
        check: CancelCheck,
        *,
        with_name: bool,
    ) -> Work:
        signals = checked_signals(names)
        seconds = None if timeout is None else float(seconds_of(timeout))
        received = yield from self._require_steps().wait_for(signals, seconds, check)
        if received is not None:
            _name, payload = received
            return received if with_name else payload
        if default is NO_DEFAULT:
            awaited = " or ".join(map(repr, signals))
            raise WaitTimeout(self.task.task_id, f"without the signal {awaited}", seconds or 0.0)
        return default

    def _run(self, work: Work) -> Any:
        """Do the work, or for an async handler return a coroutine that does it."""
        steps = self._require_steps()
        if not steps.place.in_coroutine:
            return drive(steps.ending.guarded(work), perform)
        return self._coroutine_steps.track(steps.ending.guarded(self._task_groups.holding_wait(work, steps.waits)))

    @cached_property
    def _enqueues(self) -> Enqueues:
        return Enqueues(self, self._require_steps(), self._cancellation, self._coroutine_steps)

    async def _await_handler[T](self, handler: Awaitable[T]) -> T:
        """Await an async handler and its outstanding steps. Return its result, or raise what ends the attempt."""
        # A branch that outlives the handler must still count as one.
        with self._child_keys.in_handler(), self._cancellation.in_event_loop(), self._task_groups.watching():
            return await self._await_with_steps(handler)

    async def _await_with_steps[T](self, handler: Awaitable[T]) -> T:
        self._is_async = True
        if self.task.repeatable:
            handler = self._interruption.watch(handler)
        try:
            result = await (handler if self._steps is None else self._steps.await_handler(handler))
        except BaseException as error:
            if isinstance(error, Suspended):
                await self._let_branches_begin()
            await self.steps_ended()
            if self._steps is None:
                raise
            # `asyncio.gather` may raise one branch's wait, but another's unknown outcome must take precedence.
            unknown = self._steps.ending.open_step_error
            if unknown is not None and isinstance(error, Suspended):
                raise unknown from unknown.__cause__
            failure = await adrive(
                self._steps.ending.fail(error), aperform
            )  # `_failure_of` would block the event loop.
            if failure is not error:
                raise failure from error
            raise
        were_awaited = await self.steps_ended()
        if self._steps is not None:
            # A step's snooze or backoff, or the wait of a branch, ends the attempt although the handler has returned.
            suspension = self._steps.ending.snooze or self._steps.tries.backoff or self._steps.ending.wait_of_branch()
            if suspension is not None:
                if self._steps.ending.open_step_error is not None:
                    raise self._steps.ending.open_step_error
                raise await adrive(self._steps.ending.fail(suspension), aperform)
        self.require_no_wait()
        if not were_awaited:
            raise Fail("NOT_AWAITED", "the task returned without awaiting a step or a wait: add `await`")
        return result

    async def _let_branches_begin(self) -> None:
        """Yield once, because the branches that were gathered with one that already waits have yet to begin."""
        try:
            await asyncio.sleep(0)
        except asyncio.CancelledError:
            # A hand-back cancels the handler, and a TaskGroup that raises its own error repeats that cancel here.
            if self._require_steps().ending.hand_back is None:
                raise

    async def steps_ended(self) -> bool:
        """Wait for steps that outlive a coroutine handler, because only this attempt can record them.

        Return False if a step was never awaited, and so never started.
        """
        return await self._coroutine_steps.wait_until_ended()

    def require_no_wait(self) -> None:
        """Raise if a handler has returned although its attempt had to end, or with work left undone."""
        if self._steps is not None:
            self._steps.ending.require_no_wait()
            self._cancellation.raise_if_ignored()
            self._enqueues.require_unchanged()
        if (child := self._forgotten_child(step=None)) is not None:
            raise not_gathered("the task", child)

    def _forgotten_child(self, step: str | None) -> SubmitTask | None:
        children = self._ungathered.described_in(step) if self._cancellation.reason is None else []
        skipped = self._steps.skipped_gathers() if children and self._steps is not None else []
        if skipped:  # They may have been gathered inside a step.
            publisher = self._require_publisher()
            submitted = publisher.tasks([task_id for gather in skipped for task_id in gather.task_ids])
            children = [] if submitted is None else without(children, submitted, publisher.aliases)
        return children[0] if children else None

    def _require_gathered_in(self, step: str, store: Callable[[object], object], value: object) -> object:
        """Convert a step's result, unless it has left a child. Later attempts would skip the step, and not notice."""
        if (child := self._forgotten_child(step)) is not None:
            raise self._require_steps().ending.stop(not_gathered(f"step {step!r}", child))
        return store(value)

    def patched(self, name: str) -> bool:
        """Whether this run takes the code that a deploy has added here: `if ctx.patched("check"): ctx.step(…)`.

        It is false in a run that passed this point before the call existed, and otherwise true. The answer is recorded
        under `name`, and never changes. In a coroutine, it needs no `await`.
        """
        return self._require_steps().patched(name)

    def _require_steps(self) -> Steps:
        if self._steps is None:
            raise ConfigError(f"{self.task.handler}: steps and waits need steps=True in its decorator")
        return self._steps

    @publish_method
    def publish(
        self,
        handler: str | TaskDefinition,
        payload: Any = None,
        *,
        key: str | None = None,
        **options: Unpack[ChildOptions],
    ) -> Accepted:
        """Submit a child task. By default, it uses the parent's queue, priority and fairness key.

        For a Django task or an App task, pass its arguments in place of the payload (or as `args`) and in `kwargs`. It
        uses its own queue and options, except `key`.

        The idempotency key is derived from the parent's task ID and the call's sequence number, so a retried parent
        does not create duplicates. In a thread, an asyncio task or a workflow's exception handler, the child's content
        replaces that number. So does `key`, which must be unique among the parent's children. A submission with an
        unknown outcome is retried. In an atomic task or step, the child is submitted after the commit. In any other
        transaction, it raises ConfigError.

        Raises ApiError if Orbit rejects the child: FailedPrecondition if this is no longer the parent's current
        attempt, or IdempotencyConflict if an earlier attempt used the key for another task or other arguments.
        Without `key`, a conflict fails the task with STEP_CHANGED, and in a workflow it does so even if it is caught.
        """
        build = partial(build_child, self, handler, payload, options)
        check = self._cancellation.check_for_caller()
        is_in_transaction = self._has_middleware_transaction or has_separate_transaction()
        work = publish_child(self, build, key, check, time.sleep, is_in_transaction=is_in_transaction)
        accepted: Accepted = drive(work, perform)
        return accepted

    @apublish_method
    async def apublish(
        self,
        handler: str | TaskDefinition,
        payload: Any = None,
        *,
        key: str | None = None,
        **options: Unpack[ChildOptions],
    ) -> Accepted:
        """`publish` for coroutines."""
        build = partial(build_child, self, handler, payload, options)
        check = self._cancellation.check_for_caller()
        is_in_transaction = self._has_middleware_transaction
        if not (is_in_transaction or self._is_async) and is_in_a_django_project():
            # The handler may have called `async_to_sync()` in a transaction, which only its own thread can see.
            is_in_transaction = await sync_to_async(has_separate_transaction)()
        work = publish_child(self, build, key, check, asyncio.sleep, is_in_transaction=is_in_transaction)
        accepted: Accepted = await adrive(work, aperform)
        return accepted

    def _failure_of(self, error: BaseException) -> BaseException:
        """Return the exception to report for an uncaught one, and let a retry repeat the step that failed."""
        if self._steps is not None and self._steps.tries.is_final(error):  # A step with `retry` gets no further try.
            self._may_retry = False
        if (
            self._steps is not None and not self._steps.place.in_coroutine
        ):  # `_await_handler` does this for a coroutine.
            try:
                error = drive(self._steps.ending.fail(error), perform)
            except Died as crash:  # A test has simulated a crash.
                return crash
        if error in self._conflicts:
            return child_changed()
        return error

    @child_method
    def child(self, handler: str | TaskDefinition, payload: Any = None, **options: Unpack[ChildOptions]) -> SubmitTask:
        """Describe a child task for `gather` without submitting it. Takes the arguments of `publish`, except `key`.

        The `debounce` and `unique` of a task's definition do not apply, because the parent needs this child's result.
        """
        child = build_child(self, handler, payload, options)
        self._ungathered.add(child, workflow_calls.step_name())
        return replace(child, debounce=options.get("debounce"), unique_key=None)

    @gather_method
    def gather(
        self,
        children: Iterable[SubmitTask],
        *,
        return_exceptions: bool = False,
        name: str | None = None,
        strict: bool = True,
    ) -> Any:
        """Submit child tasks (`ctx.child(…)`), wait for all of them, and return their results in order.

        The task holds no worker slot while it waits. In a coroutine, use `await ctx.gather(…)`. The credential needs
        `tasks:submit` and `tasks:read`.

        If any child does not succeed, raises ChildFailed with all outcomes. With `return_exceptions=True`, a
        ChildFailed is returned in place of each such child's result.

        `name` names the step that records the children (default: `gather 1`, `gather 2`, …). The task fails with
        STEP_CHANGED if an earlier attempt submitted different children for this call. With `strict=False`, payloads may
        differ: equal children get their own results, and the others get the remaining results in order.
        """
        adopted = adopt(self, self._ungathered.taking(children))
        steps = self._require_steps()
        check = self._cancellation.check_for_caller()
        work = gather_children(self, steps, adopted, check, name, strict=strict, return_exceptions=return_exceptions)
        return self._run(work)

    def _require_publisher(self) -> ChildPublisher:
        if self._publisher is None:
            raise InvalidRequest("publish", "this context has no client to submit child tasks with")
        return self._publisher


class AttemptState:
    """What an integration needs of a `Context`. It is separate so that tasks do not see these members."""

    def __init__(self, context: Context) -> None:
        self._context = context

    @property
    def has_steps(self) -> bool:
        return self._context._steps is not None

    @property
    def steps(self) -> Steps:
        return self._context._require_steps()

    @property
    def publisher(self) -> ChildPublisher:
        return self._context._require_publisher()

    @property
    def may_retry(self) -> bool:
        return self._context._may_retry

    @property
    def retry_requested(self) -> bool:
        return self._context._retry_requested

    def forbid_retry(self) -> None:
        self._context._may_retry = False

    def forbid_steps(self) -> None:
        """Make steps and waits raise ConfigError, as for a task without `steps=True`."""
        self._context._steps = None

    def adapt_steps(self, adapt: Callable[[StepFunction], StepFunction]) -> None:
        """Let `adapt` replace the function of each step, after the step's options have been applied to it."""
        self._context._adapt_step = adapt

    def on_cancel(self, callback: Callable[[], object]) -> None:
        """Call `callback`, in any thread, after each request to stop. It replaces an earlier one."""
        self._context._on_cancel = callback

    def uninterrupted(self) -> AbstractContextManager[None]:
        """Keep a cancel from interrupting an async task during the block."""
        return self._context._interruption.protected()

    def convert_step_values(self, values: type[StepValues]) -> None:
        self._context._step_values = values

    def await_handler[T](self, handler: Awaitable[T]) -> Awaitable[T]:
        return self._context._await_handler(handler)

    def failure_of(self, error: BaseException) -> BaseException:
        return self._context._failure_of(error)
