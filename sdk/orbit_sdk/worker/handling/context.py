"""Defines `ctx`, the first argument of a handler: progress, cancellation, steps and child tasks."""

from __future__ import annotations

import asyncio
import inspect
import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Mapping
from datetime import UTC, datetime, timedelta
from functools import cached_property, partial
from typing import Any, TypeVar, Unpack

from orbit_sdk.driven import adrive, drive
from orbit_sdk.encoding.instants import parse_instant, seconds_of
from orbit_sdk.errors import ConfigError, IdempotencyConflict, InvalidRequest, OrbitError
from orbit_sdk.limits import PROGRESS_MESSAGE_LENGTH_MAX
from orbit_sdk.models.batches import BatchItem
from orbit_sdk.models.tasks import Accepted, SubmitTask
from orbit_sdk.worker.handling.children import ChildOptions as ChildOptions
from orbit_sdk.worker.handling.children import TaskDefinition, adopt, build_child
from orbit_sdk.worker.handling.fingerprints import call_site, digest
from orbit_sdk.worker.handling.logs import ContextLog
from orbit_sdk.worker.handling.publishing import ChildPublisher
from orbit_sdk.worker.handling.steps import NO_DEFAULT, STEP_CHANGED, Gather, Steps, Work, aperform, perform
from orbit_sdk.worker.outcomes import Cancelled, ChildFailed, Fail, clean_message

T = TypeVar("T")
Progress = tuple[int, str | None]  # percent and message


class OfferedTask:
    """The task of an attempt, as Orbit offered it. `priority`: larger is more urgent; 0 where AGED leaves it out."""

    task_id: str
    queue_id: str
    handler: str
    handler_version: str
    payload_version: str
    payload: Any  # as it was sent, before any check against the handler's annotation
    attempt: int  # which start of the task this is, from 1. Offers that never started do not count
    priority: int = 0
    attempt_timeout_ms: int | None = None
    resource_key: str | None = None
    parent_task_id: str | None = None
    traceparent: str | None = None  # the W3C trace context of the submit, to be continued by the handler

    def __init__(self, members: Mapping[str, Any]) -> None:
        self.__dict__.update(members)

    @property
    def available_at(self) -> datetime:
        return parse_instant(self.__dict__["available_at"])

    @property
    def deadline_at(self) -> datetime | None:
        text = self.__dict__.get("deadline_at")
        return None if text is None else parse_instant(text)

    def __repr__(self) -> str:
        return f"<task {self.task_id} {self.handler}@{self.handler_version} attempt {self.attempt}>"


class Context:
    """One running attempt. Safe to use from the threads that its handler starts."""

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
        self._publisher = publisher
        self._report_progress = on_progress
        self._write_log = on_log
        self._steps: Steps | None = None  # set by whoever runs a handler with steps
        self._called: list[Coroutine[Any, Any, Any]] = []  # steps and waits of a coroutine
        self._running: set[asyncio.Future[None]] = set()  # one for each of them that was begun
        self._cancel_reason: str | None = None
        self._cancelled: threading.Event | None = None
        self._published: Counter[str | None] = Counter()  # by the step that made the call, if any
        self._conflicts: list[IdempotencyConflict] = []  # of calls of `publish` without a key
        self._lock = threading.Lock()

    def __repr__(self) -> str:
        return f"<Context of attempt {self.attempt_id}, {self.task!r}>"

    @property
    def attempt(self) -> int:
        """Which start of the task this is, from 1."""
        return self.task.attempt

    @property
    def priority(self) -> int:
        """The task's frozen priority; larger is more urgent."""
        return self.task.priority

    # -- Stopping

    @property
    def cancelled(self) -> bool:
        """Whether the attempt should stop: a cancel, a passed deadline or time-out, or a lost lease."""
        return self._cancel_reason is not None

    @property
    def cancel_reason(self) -> str | None:
        """REQUESTED, DEADLINE, ATTEMPT_TIMEOUT (Orbit asks), LEASE_LOST (the task may run elsewhere), or None."""
        return self._cancel_reason

    def check_cancelled(self) -> bool:
        """Whether the attempt should stop; `cancelled` as a method."""
        return self._cancel_reason is not None

    def raise_if_cancelled(self) -> None:
        """Leave the handler here if it should stop. Raises Cancelled, which is reported as CANCELED."""
        if self._cancel_reason is not None:
            raise Cancelled(self._cancel_reason)

    def wait_cancelled(self, timeout: float | None = None) -> bool:
        """Wait until the attempt should stop, at most `timeout` seconds: a sleep that ends early."""
        with self._lock:
            if self._cancelled is None:
                self._cancelled = threading.Event()
                if self._cancel_reason is not None:
                    self._cancelled.set()
        return self._cancelled.wait(timeout)

    def _cancel(self, reason: str) -> None:
        with self._lock:
            if self._cancel_reason is None or reason == "LEASE_LOST":
                self._cancel_reason = reason
            if self._cancelled is not None:
                self._cancelled.set()

    # -- Time

    @property
    def deadline(self) -> datetime | None:
        """When this attempt must have ended: the task's deadline or the attempt's time-out, whichever comes first."""
        moments = [] if self.task.deadline_at is None else [self.task.deadline_at]
        if self.task.attempt_timeout_ms is not None:
            started = datetime.fromtimestamp(self.started_at, UTC)
            moments.append(started + timedelta(milliseconds=self.task.attempt_timeout_ms))
        return min(moments, default=None)

    @property
    def remaining_seconds(self) -> float | None:
        """Seconds until `deadline` by this machine's clock, not below 0; None without a deadline."""
        deadline = self.deadline
        return None if deadline is None else max(0.0, (deadline - datetime.now(UTC)).total_seconds())

    # -- Reporting

    def progress(self, percent: int, message: str | None = None) -> None:
        """Report the progress (0 to 100). Sent with the next renewal of the lease, the first one at once; the
        newest wins, so that it may be called in a loop.

        Raises InvalidRequest for another percentage or more than 1000 characters.
        """
        if type(percent) is not int or not 0 <= percent <= 100:
            raise InvalidRequest("percent", "must be an integer from 0 to 100")
        if message is not None:
            message = clean_message(message)
            if len(message) > PROGRESS_MESSAGE_LENGTH_MAX:
                raise InvalidRequest("message", f"must be at most {PROGRESS_MESSAGE_LENGTH_MAX} characters long")
        self._report_progress((percent, message))

    @cached_property
    def log(self) -> logging.LoggerAdapter[logging.Logger]:
        """A logger whose lines also appear on the task's page, from INFO up, however Python's logging is set up.

        Its records carry `task_id`, `attempt_id`, `attempt` and `handler`, and show the first two.
        """
        ids = {"task_id": self.task.task_id, "attempt_id": self.attempt_id}
        return ContextLog(self._write_log, {**ids, "attempt": self.attempt, "handler": self.task.handler})

    # -- Steps

    def step(
        self,
        name: str,
        function: Callable[..., Any],
        /,
        *args: Any,
        once: bool = False,
        refused: tuple[type[BaseException], ...] = (),
        **kwargs: Any,
    ) -> Any:
        """Do a part of the work that no later attempt is to do again: `function(*args, **kwargs)`. In a coroutine:
        `await ctx.step(…)`.

        Its result (any JSON value) is recorded under `name`; an attempt that finds it there does not call the function
        and gets the result. Without `once` the function runs again if the worker is lost before its result was
        recorded.

        `once=True` is for what must not happen twice (charge a card): that it begins is recorded first. If nobody can
        say whether it happened (the worker is lost meanwhile, the function raises), the task is UNKNOWN until a person
        has decided. `refused` names the exceptions that say that nothing happened: they are passed on, and the step may
        be tried again.

        Raises DuplicateStep for a name that this attempt has used already.
        """
        steps = self._require_steps()
        if inspect.iscoroutinefunction(function) and not steps.in_coroutine:
            raise ConfigError(f"step {name!r} is a coroutine function: make the handler `async def` and await the step")
        return self._run(steps.step(name, function, args, kwargs, once=once, refused=refused))

    def sleep(self, name: str, duration: float | timedelta) -> Any:
        """Resume after that time (seconds or a timedelta), without holding a slot meanwhile.

        The attempt ends here and the handler restarts later, passing its recorded steps. A sleep under a second
        just sleeps. In a coroutine: `await ctx.sleep(…)`.
        """
        return self._run(self._require_steps().sleep(name, float(seconds_of(duration))))

    def wait_for(self, name: str, *, timeout: float | timedelta | None = None, default: Any = NO_DEFAULT) -> Any:
        """The payload of the signal of that name (`client.signal_task`), without holding a slot until it comes.

        When `timeout` (seconds or a timedelta) is over: `default` if one is given, else WaitTimeout. What happened
        holds for every later attempt too. In a coroutine: `await ctx.wait_for(…)`.
        """
        seconds = None if timeout is None else float(seconds_of(timeout))
        return self._run(self._require_steps().wait_for(name, seconds, default))

    def _run(self, work: Work) -> Any:
        if not self._require_steps().in_coroutine:
            return drive(work, perform)
        self._called.append(self._run_tracked(work))
        return self._called[-1]

    async def _run_tracked(self, work: Work) -> Any:
        over = asyncio.get_running_loop().create_future()
        self._running.add(over)
        try:
            return await adrive(work, aperform)
        finally:
            self._running.discard(over)
            over.set_result(None)

    async def steps_ended(self) -> bool:
        """Wait for the steps that outlive a coroutine handler: only this attempt can record them. False if a step
        was never awaited, and so never began."""
        while self._running:
            await asyncio.wait(self._running)
        forgotten = [one for one in self._called if inspect.getcoroutinestate(one) == inspect.CORO_CREATED]
        for one in forgotten:
            one.close()
        return not forgotten

    def require_no_wait(self) -> None:
        """Raises Fail if the handler returned although it had come to a wait."""
        if self._steps is not None and self._steps.wait:
            raise Fail("WAIT_CAUGHT", "an `except` caught what ends the attempt for a wait: catch Exception at most")

    def _require_steps(self) -> Steps:
        if self._steps is None:
            raise ConfigError(f"{self.task.handler}: register this handler with steps=True")
        return self._steps

    # -- Children

    def publish(
        self,
        handler: str | TaskDefinition,
        payload: Any = None,
        *,
        key: str | None = None,
        **options: Unpack[ChildOptions],
    ) -> Accepted:
        """Submit a child of this task: into the same queue and with the parent's priority, unless given.

        A task of an App takes its arguments in place of the payload (or as `args`) and `kwargs`, and goes into its own
        queue.

        Its key is derived from the parent's task id and the number of this call (or `key`, which must then be unique
        among the parent's children), so that a parent that runs again and publishes the same does not publish twice.
        A submit whose outcome is not known is repeated. Raises ApiError when it is refused: FailedPrecondition if this
        attempt is no longer the parent's current one, IdempotencyConflict if an earlier attempt published something
        else under this key. Without `key`, a conflict that the handler does not catch fails the task with STEP_CHANGED.
        """
        child_key = self._child_key(key)
        return self._publish(child_key, self.child(handler, payload, **options), is_numbered=key is None)

    async def apublish(
        self,
        handler: str | TaskDefinition,
        payload: Any = None,
        *,
        key: str | None = None,
        **options: Unpack[ChildOptions],
    ) -> Accepted:
        """`publish` for coroutines."""
        child_key = self._child_key(key)
        child = self.child(handler, payload, **options)
        return await asyncio.to_thread(self._publish, child_key, child, is_numbered=key is None)

    def _publish(self, key: str, child: SubmitTask, *, is_numbered: bool) -> Accepted:
        try:
            return self._request(self._require_publisher().publish, key, child)
        except IdempotencyConflict as conflict:
            if is_numbered:
                self._conflicts.append(conflict)
            raise

    def _failure_of(self, error: BaseException) -> BaseException:
        """The exception to report for one that the handler did not catch."""
        if error in self._conflicts:
            return Fail(STEP_CHANGED, "an earlier attempt published another child at this position: pass a key=")
        return error

    def child(self, handler: str | TaskDefinition, payload: Any = None, **options: Unpack[ChildOptions]) -> SubmitTask:
        """A child for `gather`; the arguments are those of `publish`, except `key`. Nothing is submitted yet."""
        return build_child(self, handler, payload, options)

    def gather(
        self, children: Iterable[SubmitTask], *, return_exceptions: bool = False, name: str | None = None
    ) -> Any:
        """Submit children (`ctx.child(…)`), wait for the end of all without holding a slot, and give their results in
        order. In a coroutine: `await ctx.gather(…)`.

        Raises ChildFailed with all outcomes if one did not succeed; with `return_exceptions=True` a ChildFailed takes
        the place of each that did not. `name` (default: `gather 1`, `gather 2`, …) is that of the step that
        remembers them; where branches of a coroutine gather, each needs one. Needs a credential with tasks:submit and
        tasks:read.

        Fails the task with STEP_CHANGED if an earlier attempt submitted other children for this gather.
        """
        site = call_site(inspect.currentframe()) if name is None else name
        return self._run(self._gather(adopt(self, children), return_exceptions, name, site))

    def _gather(self, children: list[SubmitTask], return_exceptions: bool, name: str | None, site: str) -> Work:
        steps, publisher = self._require_steps(), self._require_publisher()
        default_name = steps.next_gather_name()
        if not children:
            return []
        if name is None:
            enclosing = steps.current is not None
            if steps.wait or len(self._running) > 1 + enclosing:
                raise ConfigError("branches may come to a gather in another order next time: give it a name=")
            name = default_name
        prefix = f"child:{self.task.task_id}:{digest([name])}"
        items = [BatchItem(f"{prefix}:{number}", child) for number, child in enumerate(children)]
        gather = Gather(
            name=name,
            children=children,
            site=site,
            submit=partial(self._request, publisher.publish_all, items),
            read_tasks=partial(self._request, publisher.tasks),
            read_outcomes=partial(self._request, publisher.outcomes),
        )
        outcomes = yield from steps.gather(gather)
        if not return_exceptions and not all(outcome.succeeded for outcome in outcomes):
            raise ChildFailed(outcomes)
        return [outcome.result if outcome.succeeded else ChildFailed([outcome]) for outcome in outcomes]

    def _request(self, send: Callable[..., T], *args: Any) -> T:
        """Calls the publisher. If Orbit stays unreachable for an attempt that was asked to stop, raises Cancelled.

        Orbit retries no failure after a cancel or a deadline, so the connection error would be the end of the task.
        """
        try:
            return send(*args)
        except OrbitError as error:
            if error.outcome_unknown:
                self.raise_if_cancelled()
            raise

    def _require_publisher(self) -> ChildPublisher:
        if self._publisher is None:
            raise InvalidRequest("publish", "there is no client in this context")
        return self._publisher

    def _child_key(self, given: str | None) -> str:
        """`child:{task id}:{number or given}`: the same for the same call of every attempt of the parent."""
        if given is not None:
            return f"child:{self.task.task_id}:={given}"
        # Later attempts skip a recorded step, so the calls inside it must not shift the numbers of those after it.
        step = None if self._steps is None else self._steps.current
        scope = "" if step is None else f"step-{digest([step])}:"
        with self._lock:
            self._published[step] += 1
            return f"child:{self.task.task_id}:{scope}{self._published[step]}"
