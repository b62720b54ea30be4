"""Runs a worker: one connection in an event loop, handlers in threads, coroutines or processes.

The loop never runs a handler or waits for one, so a slow handler cannot delay lease renewals unless it holds the
GIL. Handlers queue their reports, and one wake-up of the loop collects all that are ready.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial

from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.instants import format_instant
from orbit_sdk.encoding.jsoncodec import Numbers, encode_text
from orbit_sdk.worker import stuck
from orbit_sdk.worker.connector import Connector, WorkerRefused
from orbit_sdk.worker.event_queue import EventQueue
from orbit_sdk.worker.events import EventLog, logger
from orbit_sdk.worker.handling.context import Context, OfferedTask, Progress
from orbit_sdk.worker.handling.flows import FLOW_HANDLER, FLOW_VERSION, built_in_handler
from orbit_sdk.worker.handling.handlers import Handler, Handlers, RunIn
from orbit_sdk.worker.handling.publishing import ChildPublisher
from orbit_sdk.worker.handling.steps import Steps
from orbit_sdk.worker.lingering import LingeringAttempts
from orbit_sdk.worker.link import Link
from orbit_sdk.worker.observers import errors_printed
from orbit_sdk.worker.outcomes import Report
from orbit_sdk.worker.pulse import Beat, Pulse
from orbit_sdk.worker.recycling import Recycling
from orbit_sdk.worker.running.django_connections import DatabaseThreads, fresh_connections
from orbit_sdk.worker.running.execution import KnownOutcome, execute, execute_coroutine
from orbit_sdk.worker.running.executors import CoroutineLoop, ThreadPool
from orbit_sdk.worker.running.forks import guarded_forks
from orbit_sdk.worker.running.inquiry_threads import InquiryThreads
from orbit_sdk.worker.running.lasting_loop import lasting_loop
from orbit_sdk.worker.running.orphans import guard_against_orphans
from orbit_sdk.worker.running.pool import Pool, PoolOptions
from orbit_sdk.worker.session.attempts import Attempt, StepReport
from orbit_sdk.worker.session.lease_clock import elapsed
from orbit_sdk.worker.session.messages import Profile
from orbit_sdk.worker.session.protocol import WorkerProtocol
from orbit_sdk.worker.stopping import Stopping, StopReason

__all__ = ["Runtime", "RuntimeSettings", "WorkerRefused"]

JOIN_SECONDS = 0.5
TICK_SECONDS = 0.2
INTERRUPT_SECONDS = 3.0  # for reporting the attempts whose processes were killed at the end of a drain
QUEUED_LOG_LINES_MAX = 100_000  # Bounds memory when handlers log faster than the loop reads.
KEY_HOLDING_SHARE = 0.5  # The part of the drain timeout in which a task with a resource key still begins steps.
_OBSERVERS_BLOCKED = "the log handlers, signal receivers or cleanup of finished tasks are blocked"


@dataclass(frozen=True)
class RuntimeSettings:
    drain_timeout: float
    with_traceback: bool
    decimals: bool
    pools: Mapping[str, PoolOptions] = field(default_factory=dict)  # for the handlers of a version
    before_connecting: Callable[[], None] | None = None  # runs in a thread, once the pools are ready


class Runtime:
    """One run of a worker. It belongs to the event loop in which it is created."""

    def __init__(
        self,
        profile: Profile,
        handlers: Handlers,
        credentials: Credentials,
        settings: RuntimeSettings,
        log: EventLog,
        recycling: Recycling | None = None,
        find_nodes: Callable[[], Sequence[str]] | None = None,
        on_beat: Callable[[Beat], None] = lambda beat: None,
    ) -> None:
        self._pulse = Pulse(on_beat)
        self._awake_at = elapsed()
        self._recycling = recycling
        self._stopping = Stopping(key_holding_seconds=settings.drain_timeout * KEY_HOLDING_SHARE)
        self._handlers = handlers
        self._settings = settings
        self._events = EventQueue(log)
        self.log_event = self._events.emit
        self._profile = profile  # With all handlers, including those that are not announced at the moment.
        self._is_loop_blocked = False
        self._is_pause_requested = False
        self.drain_ends_at: float | None = None
        self._numbers = Numbers.DECIMAL if settings.decimals else Numbers.EXACT
        self.protocol = WorkerProtocol(profile, self, numbers=self._numbers)
        self._publisher = ChildPublisher(credentials)
        self._threads = ThreadPool(profile.concurrency, name=f"orbit-{profile.worker_name}")
        self._coroutines = CoroutineLoop(name=f"orbit-{profile.worker_name}-coroutines")
        self._pools: dict[str | None, Pool] = {None: Pool(PoolOptions(), credentials, self._wake)}
        self._pools.update(
            {version: Pool(options, credentials, self._wake) for version, options in settings.pools.items()}
        )
        self._interrupted: set[Attempt] = set()
        self._database_threads = DatabaseThreads()
        self._stuck = stuck.StuckHandlers()
        self._lingering = LingeringAttempts(self.protocol.leases)
        self._run_in: dict[str, RunIn] = {}  # Keyed by attempt id, like `_contexts`.
        self._contexts: dict[str, Context] = {}
        self._ended: deque[tuple[Attempt, Report | None]] = deque()
        self._updates: deque[Callable[[], None]] = deque()  # Step reports, as calls to the protocol.
        self._progress: dict[Attempt, Progress] = {}  # The latest of each attempt, until the loop collects it.
        self._log_lines: deque[tuple[Attempt, str]] = deque(maxlen=QUEUED_LOG_LINES_MAX)
        self._is_wake_up_pending = False
        self.loop = asyncio.get_running_loop()
        self._connector = Connector(
            self.protocol,
            credentials,
            find_nodes=find_nodes,
            on_credentials=self._on_credentials,
            log_event=self.log_event,
        )
        self._link = Link(
            self.protocol,
            self._connector,
            on_welcome=self._on_welcome,
            on_frame=self._on_frame,
            on_writer_done=self._exit_if_crashed,
        )
        self._inquiry_threads = InquiryThreads(
            self.protocol.inquiries, handlers, self._coroutines, self._link.wake_writer, settings.with_traceback
        )
        self._was_connected = False

    # -- Running and stopping

    async def run(self) -> int:
        """Run until drained, and return the number of attempts left unfinished.

        Raises WorkerRefused and WorkerStuck.
        """
        self._events.start()
        orphan_guard = guard_against_orphans()
        ticker = asyncio.ensure_future(self._tick())
        ticker.add_done_callback(self._exit_if_crashed)
        try:
            with guarded_forks():
                await self._prepare()
                await self._link.run()
                await self._wait_for_observers()
        finally:
            ticker.cancel()
            unfinished = self._interrupted.union(self.protocol.slots.unreported)
            for attempt in unfinished:
                attempt.fail_pending_steps()
            self._threads.stop(timeout=0.0 if unfinished or self._stuck else JOIN_SECONDS)
            self._coroutines.stop()
            for pool in self._pools.values():
                pool.stop()
            if not unfinished and not self.has_stuck_handlers:  # Otherwise their subprocesses end with this process.
                orphan_guard.close()
            self._publisher.close()
            self.log_event("stopped", left=len(unfinished))
            await self._events.close()
        if self._stopping.error is not None:
            raise self._stopping.error
        return len(unfinished)

    async def _prepare(self) -> None:
        starting = [child for pool in self._pools.values() for child in pool.fill()]
        while not all(child.done() for child in starting):
            if self.protocol.draining:
                return
            await asyncio.sleep(TICK_SECONDS / 10)
        if self._settings.before_connecting is not None and not self.protocol.draining:
            await asyncio.to_thread(self._settings.before_connecting)

    async def _wait_for_observers(self) -> None:
        while len(self._lingering) > self._lingering.hanging(elapsed()):
            if elapsed() >= (self.drain_ends_at or math.inf) or StopReason.CRASHED in self._stopping.reasons:
                return
            await asyncio.sleep(TICK_SECONDS)

    @property
    def has_stuck_handlers(self) -> bool:
        """Whether a handler was cancelled and has not stopped, or its observers have not."""
        return self._stuck.watching or bool(self._lingering)

    def stop(self) -> None:
        """Drain and exit. A second call exits immediately. Like `pause` and `announce`, not thread-safe."""
        if StopReason.STOP_REQUESTED in self._stopping.reasons:
            self.drain_ends_at = elapsed()
            self._end_drain()
        if self._stopping.stop(elapsed()):
            self._begin_drain()

    def drain(self) -> None:
        """Like the first `stop`, however often it is called."""
        if self._stopping.drain(elapsed()):
            self._begin_drain()

    def drain_within(self, seconds: float) -> None:
        """Like `drain`, but with a timeout that may be shorter."""
        self.drain()
        self._limit_drain(seconds)

    def _limit_drain(self, seconds: float) -> None:
        self.drain_ends_at = min(self.drain_ends_at or math.inf, elapsed() + seconds)
        self.loop.call_later(seconds, self._end_drain)

    def _end_drain(self) -> None:
        """Unlike a thread, a child can be killed, so Orbit need not wait for its lease."""
        in_children = [one for one in self.protocol.slots if self._run_in.get(one.attempt_id) is RunIn.PROCESS]
        self._interrupted.update(in_children)
        for pool in self._pools.values():
            pool.interrupt()
        self._exit_once_reported(elapsed() + INTERRUPT_SECONDS)

    def _exit_once_reported(self, latest: float) -> None:
        if elapsed() >= latest or self._interrupted.isdisjoint(self.protocol.slots):
            self._link.exit()
        else:
            self.loop.call_later(TICK_SECONDS / 10, self._exit_once_reported, latest)

    def _begin_drain(self) -> None:
        seconds = self._settings.drain_timeout
        unlimited = {"unlimited": True} if seconds == math.inf else {}
        self.log_event("draining", running=self.protocol.slots.running, drain_timeout=f"{seconds:g}", **unlimited)
        self.protocol.drain()
        self._limit_drain(seconds)
        self._link.exit_if_nothing_to_drain()
        self._link.wake_writer()

    def pause(self, paused: bool) -> None:
        if paused != self._is_pause_requested:
            self._is_pause_requested = paused
            self._update_pause()
            if paused:
                self.log_event("paused", running=self.protocol.slots.running)
            else:
                self.log_event("resumed")
            self._link.wake_writer()

    def _update_pause(self) -> None:
        """Each lingering attempt holds a thread and perhaps a database connection, so their number needs a limit."""
        paused = self._is_pause_requested or len(self._lingering) > self._profile.concurrency
        if paused != self.protocol.paused:
            self.protocol.pause(paused)
            if paused and not self._is_pause_requested:
                self.log_event("observers_blocked", reason=_OBSERVERS_BLOCKED)

    def announce(self, profile: Profile) -> None:
        """Announce new queues or handlers. Only `hello` carries them, so the worker reconnects."""
        self._profile = profile
        if self._is_loop_blocked:
            blocked = {(one.name, one.version) for one in self._handlers if one.run_in is RunIn.COROUTINE}
            others = [handler for handler in profile.handlers if handler not in blocked]
            profile = replace(profile, handlers=others or [(FLOW_HANDLER, FLOW_VERSION)])
        self.protocol.profile = profile
        self._link.reconnect()

    def _exit_if_crashed(self, task: asyncio.Task[None]) -> None:
        """Without its timers or its writer, the worker would stay connected and do nothing."""
        if not task.cancelled() and (error := task.exception()) is not None:
            self._stopping.crash(error)
            self._link.exit()

    # -- Called by the connector and the link

    def _on_credentials(self, credentials: Credentials) -> None:
        self._publisher.use(credentials)
        for pool in self._pools.values():
            pool.credentials = credentials

    def _on_frame(self) -> None:
        self._inquiry_threads.start_taken()

    def _on_welcome(self) -> None:
        if self._was_connected:
            self.log_event("reconnected", node=self.protocol.node_id, running=self.protocol.slots.running)
            return
        self._was_connected = True
        profile = self.protocol.profile
        self.log_event(
            "started",
            name=profile.worker_name,
            queues=[self._connector.credentials.queue_name(queue_id) for queue_id in profile.queue_ids],
            handlers=[handler.label for handler in self._handlers],
            concurrency=profile.concurrency,
            prefetch=profile.capacity,
            node=self.protocol.node_id,
        )

    # -- Tasks and callbacks in the event loop

    async def _tick(self) -> None:
        """Run the timers for renewals, heartbeats, lease expiry and dead connections."""
        while True:
            self._report_stall()
            now = elapsed()
            tick = min(TICK_SECONDS, self.protocol.leases.lease_seconds / 15)
            self.protocol.expire(now + tick)  # Cancelling one tick early is safer than one tick late.
            self._pulse.tick(
                is_connected=self.protocol.connection.is_established,
                running=self.protocol.slots.running,
                lease_seconds=self.protocol.leases.lease_seconds,
            )
            self._collect_progress()
            self._report_known_outcomes(now)
            if self._run_in or self._is_loop_blocked:
                self._watch_coroutine_loop(now)
            if self._stuck.watching:
                self._free_stuck_slots(now)
            for pool in self._pools.values():
                pool.maintain(now)
            if self._recycling is not None:
                self._follow_supervisor(self._recycling, now)
            self._link.wake_writer()
            self._link.abort_if_dead(now)
            self._link.exit_if_nothing_to_drain()
            await asyncio.sleep(tick)

    def _report_stall(self) -> None:
        """Explain a pause of the loop that was long enough to miss a renewal."""
        before, self._awake_at = self._awake_at, elapsed()
        seconds = self._awake_at - before
        if self._contexts and seconds > self.protocol.leases.lease_seconds / 3:
            handlers = sorted({context.task.handler for context in self._contexts.values()})
            self.log_event("stalled", seconds=round(seconds, 1), handlers=handlers)

    def _report_known_outcomes(self, now: float) -> None:
        """Report the attempts whose observers block, and reuse their slots."""
        for attempt, outcome in self._lingering.take_due(now, self.drain_ends_at or math.inf):
            was_stuck = self._report(attempt, outcome())
            if not was_stuck and self._run_in[attempt.attempt_id] is not RunIn.COROUTINE:
                with errors_printed("replacing a blocked thread"):
                    self._threads.replace_stuck()
        self._update_pause()
        hanging = self._lingering.hanging(now)
        if hanging > self._profile.concurrency or (hanging and self._is_loop_blocked):
            self._replace_process(_OBSERVERS_BLOCKED)

    def _watch_coroutine_loop(self, now: float) -> None:
        """Leave async tasks to other workers while their loop is blocked."""
        is_blocked = self._coroutines.blocked_seconds(now) > stuck.GRACE_SECONDS / 2
        if is_blocked != self._is_loop_blocked:
            self._is_loop_blocked = is_blocked
            if is_blocked:
                self.log_event("loop_blocked")
            if not self.protocol.draining:
                self.announce(self._profile)
        if is_blocked:
            for attempt in self.protocol.slots.unreported:
                if self._coroutines.withdraw(attempt.attempt_id):
                    # A wait that is already over returns the task to its queue, and uses none of its retries.
                    until = format_instant(OfferedTask(attempt.task).available_at)
                    self._end(attempt, Report("WAITING", wait=encode_text({"until": until})))

    def _free_stuck_slots(self, now: float) -> None:
        """Reuse the slots of handlers that do not stop, and drain when only a restart can help."""
        for attempt in self._stuck.newly_stuck(now):
            self.protocol.abandon(attempt)
            self._pulse.end(attempt.attempt_id)
            self.log_event("stuck", handler=attempt.task["handler"], **attempt.task_ids, stuck=len(self._stuck))
            if self._run_in[attempt.attempt_id] is RunIn.THREAD:
                with errors_printed("replacing a stuck thread"):
                    self._threads.replace_stuck()
            elif self._is_loop_blocked:
                # The loop cannot be replaced, because the program's clients and locks are bound to it.
                self._drain_for_restart("a coroutine blocks the event loop of all coroutine handlers")
        if self._stuck and lasting_loop.held_up_seconds() > stuck.GRACE_SECONDS:
            self._drain_for_restart("a task blocks the event loop of other async Django tasks")
        # One outage can make every running handler lose its lease. That alone must not stop the worker.
        if len(self._stuck) > self.protocol.profile.concurrency:
            self._replace_process(f"{len(self._stuck)} handlers did not stop after their attempts ended")

    def _replace_process(self, reason: str) -> None:
        if self._recycling is None:
            self._drain_for_restart(reason)
        else:
            self._recycle(reason)

    def _should_hand_back(self, context: Context) -> bool:
        # A wait would end a canceled task that is still undoing its work.
        if context.cancelled:
            return False
        return self._stopping.should_hand_back(elapsed(), has_resource_key=context.task.resource_key is not None)

    def _drain_for_restart(self, reason: str) -> None:
        if self._stopping.restart(reason, elapsed()):
            self.log_event("restart_needed", reason=reason)
            self._begin_drain()

    def _follow_supervisor(self, recycling: Recycling, now: float) -> None:
        if recycling.stop_requested and not self._stopping.has_deadline:
            self.stop()
        self._check_limits()
        if self._stopping.take_replacement_request(now, has_free_slots=self.protocol.slots.free > 0):
            recycling.request_replacement()

    def _check_limits(self) -> None:
        if self._recycling is not None and not self.protocol.draining:
            reason = self._recycling.reached_limit(self.protocol.slots.started, self.child_pids)
            if reason is not None:
                self._recycle(reason)

    def child_pids(self) -> list[int]:
        return [pid for pool in self._pools.values() for pid in pool.pids()]

    def _recycle(self, reason: str) -> None:
        """Drain without a time limit: nobody waits for this process, and no running task may be lost."""
        if not self.protocol.draining:
            name, running = self.protocol.profile.worker_name, self.protocol.slots.running
            self.log_event("recycling", name=name, reason=reason, running=running)
            self.protocol.drain()
            self._stopping.recycle(elapsed())

    def _wake(self) -> None:
        """Wake the loop from a handler's thread, unless a wake-up is already pending."""
        if not self._is_wake_up_pending:
            self._is_wake_up_pending = True
            try:
                self.loop.call_soon_threadsafe(self._collect)
            except RuntimeError:
                # The loop is closed. The worker has already counted this attempt as unfinished.
                with errors_printed("a log handler"):
                    logger.debug("a handler ended after its worker had stopped")

    def _collect(self) -> None:
        self._is_wake_up_pending = False  # Reset first, so that an item queued from here on wakes the loop again.
        self._report_stall()  # While the handler that caused it still counts as running.
        while self._log_lines:
            self.protocol.write_log(*self._log_lines.popleft())
        while self._updates:
            self._updates.popleft()()
        self._collect_progress()
        while self._ended:
            attempt, report = self._ended.popleft()
            run_in = self._run_in.pop(attempt.attempt_id, None)
            was_replaced = self._lingering.ended(attempt) or self._report(attempt, report)
            if was_replaced and run_in is not RunIn.COROUTINE:
                self._threads.retire_one()
        self.protocol.slots.unready = sum(pool.unready for pool in self._pools.values())
        self._check_limits()  # Before the freed slots are filled.
        self._link.wake_writer()

    def _report(self, attempt: Attempt, report: Report | None) -> bool:
        """Pass an outcome to the protocol. Returns whether its handler was stuck."""
        if (last_progress := self._progress.pop(attempt, None)) is not None:
            self.protocol.progress(attempt, last_progress)
        self._contexts.pop(attempt.attempt_id, None)
        self._pulse.end(attempt.attempt_id)
        was_stuck = self._stuck.ended(attempt)
        (self.protocol.report_late if was_stuck else self.protocol.report)(attempt, report)
        return was_stuck

    def _collect_progress(self) -> None:
        for attempt in list(self._progress):
            self.protocol.progress(attempt, self._progress.pop(attempt))

    # -- Called by the protocol

    def execute(self, attempt: Attempt) -> None:
        name, version = attempt.task["handler"], attempt.task["handler_version"]
        handler = self._handlers.get(name, version) or built_in_handler(name, version)
        if handler is None:
            message = f"this worker has no handler for {name}@{version}"
            self._end(attempt, Report("FAILED", code="HANDLER_MISSING", message=message))
            return
        context = self._contexts[attempt.attempt_id] = Context(
            attempt_id=attempt.attempt_id,
            fencing_token=attempt.fencing_token,
            task=OfferedTask(attempt.task),
            publisher=self._publisher,
            on_progress=partial(self._report_progress, attempt),
            on_log=partial(self._write_log, attempt),
        )
        in_coroutine = handler.run_in is RunIn.COROUTINE
        if handler.steps:
            report = partial(self._report_step, attempt)
            context._steps = Steps(
                context.task,
                attempt.steps,
                report,
                in_coroutine=in_coroutine,
                now=self._now,
                numbers=self._numbers,
                should_hand_back=partial(self._should_hand_back, context),
            )
        self._run_in[attempt.attempt_id] = handler.run_in
        self._pulse.begin(attempt.attempt_id, attempt.hard_deadline - elapsed())
        try:
            if in_coroutine:
                self._coroutines.submit(attempt.attempt_id, self._run_coroutine(attempt, handler, context))
            else:
                job = partial(self._run_function, attempt, handler, context)
                self._threads.submit(job, busy=self.protocol.slots.running)
        except (RuntimeError, OSError) as error:
            message = f"the thread for {handler.label} did not start: {error}"
            self._end(attempt, Report("FAILED", code="THREAD_NOT_STARTED", message=message))

    def cancel(self, attempt: Attempt, reason: str) -> None:
        context = self._contexts.get(attempt.attempt_id)
        if context is not None:
            context._cancel(reason)
            self._coroutines.cancel(attempt.attempt_id)
            if self._run_in[attempt.attempt_id] is not RunIn.PROCESS:  # A child process is killed instead.
                self._stuck.watch(attempt)

    # -- In the handlers' threads

    def _run_function(self, attempt: Attempt, handler: Handler, context: Context) -> None:
        report, with_traceback = None, self._settings.with_traceback
        on_outcome = partial(self._lingering.note_outcome, attempt)
        with errors_printed(f"running {handler.label}", also=BaseException):  # Without a report, the lease expires.
            if handler.run_in is RunIn.PROCESS:
                pool = self._pools.get(handler.version) or self._pools[None]
                report = pool.execute(handler, context, attempt, with_traceback=with_traceback, on_outcome=on_outcome)
            else:
                with fresh_connections():
                    report = execute(handler, context, with_traceback=with_traceback, on_outcome=on_outcome)
        self._end(attempt, report)

    async def _run_coroutine(self, attempt: Attempt, handler: Handler, context: Context) -> None:
        report = None

        def on_outcome(outcome: KnownOutcome, has_receivers: bool) -> None:
            if thread is None:
                self._lingering.note_outcome(attempt, outcome, has_receivers)
            else:  # The task has not ended while its last call still runs there.
                thread.submit(self._lingering.note_outcome, attempt, outcome, has_receivers)

        with errors_printed(f"running {handler.label}", also=asyncio.CancelledError):
            async with self._database_threads.own_thread() as thread:
                report = await execute_coroutine(
                    handler, context, with_traceback=self._settings.with_traceback, on_outcome=on_outcome
                )
        self._end(attempt, report)

    def _end(self, attempt: Attempt, report: Report | None) -> None:
        self._ended.append((attempt, report))
        self._wake()

    def _now(self) -> datetime:
        """The current time by the server's clock."""
        return datetime.fromtimestamp(self.protocol.leases.server_time(elapsed()), UTC)

    def _report_step(self, attempt: Attempt, name: str, event: str, result: str | None) -> Future[None]:
        report = StepReport(attempt, name, event, result)
        self._updates.append(partial(self.protocol.step, report))
        self._wake()
        return report.committed

    def _report_progress(self, attempt: Attempt, progress: Progress) -> None:
        self._progress[attempt] = progress
        if not attempt.had_progress:  # The next tick collects later reports.
            self._wake()

    def _write_log(self, attempt: Attempt, text: str) -> None:
        self._log_lines.append((attempt, text))
        self._wake()
