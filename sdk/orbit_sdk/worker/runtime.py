"""Runs a worker: one connection in an event loop, handlers in threads, coroutines or processes.

The loop never runs a handler or waits for one, so a slow handler cannot delay lease renewals unless it holds the
GIL. Handlers queue their reports, and one wake-up of the loop collects all that are ready.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial

from websockets.asyncio.client import ClientConnection
from websockets.exceptions import ConnectionClosed, InvalidHandshake, InvalidStatus

from orbit_sdk.client.repeating import jittered
from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.jsoncodec import Numbers
from orbit_sdk.errors import ConnectionLost, OrbitError
from orbit_sdk.worker import stuck
from orbit_sdk.worker.connecting import open_websocket, orbits_explanation
from orbit_sdk.worker.events import EventLog, logger
from orbit_sdk.worker.handling.context import Context, OfferedTask, Progress
from orbit_sdk.worker.handling.flows import built_in_handler
from orbit_sdk.worker.handling.handlers import Handler, Handlers, RunIn
from orbit_sdk.worker.handling.publishing import ChildPublisher
from orbit_sdk.worker.handling.steps import Steps
from orbit_sdk.worker.observers import errors_printed
from orbit_sdk.worker.outcomes import Report
from orbit_sdk.worker.pulse import Beat, Pulse
from orbit_sdk.worker.recycling import HANDOVER_SECONDS, Recycling
from orbit_sdk.worker.running.django_connections import DatabaseThreads, fresh_connections
from orbit_sdk.worker.running.execution import execute, execute_coroutine
from orbit_sdk.worker.running.executors import CoroutineLoop, ThreadPool
from orbit_sdk.worker.running.forks import guarded_forks
from orbit_sdk.worker.running.inquiry_threads import InquiryThreads
from orbit_sdk.worker.running.lasting_loop import lasting_loop
from orbit_sdk.worker.running.orphans import guard_against_orphans
from orbit_sdk.worker.running.processes import ProcessHandlers
from orbit_sdk.worker.session.attempts import Attempt, StepReport
from orbit_sdk.worker.session.connection import ConnectionState
from orbit_sdk.worker.session.lease_clock import elapsed
from orbit_sdk.worker.session.messages import Profile, ProtocolViolation
from orbit_sdk.worker.session.protocol import State, WorkerProtocol

OPEN_SECONDS = 10.0  # The timeout for the handshake, and again for `welcome`.
CLOSE_SECONDS = 2.0
LOOKUP_SECONDS = 5.0
SEND_SECONDS_MAX = 10.0  # If a send blocks for this long, the connection is presumed dead.
RECONNECT_SECONDS_MIN, RECONNECT_SECONDS_MAX = 0.1, 10.0
VIOLATIONS_MAX = 3  # The worker stops reconnecting after this many consecutive protocol errors.
JOIN_SECONDS = 0.5
TICK_SECONDS = 0.2
QUEUED_LOG_LINES_MAX = 100_000  # Bounds memory when handlers log faster than the loop reads.
KEY_HOLDING_SHARE = 0.5  # The part of the drain timeout in which a task with a resource key still begins steps.
DRAINED_SECONDS = 1.0  # How long an idle worker waits for `drained`, which an abandoned lease can delay.
# HTTP statuses of the handshake, and close codes
_CREDENTIAL_REFUSED, _FORBIDDEN, _NORMAL_CLOSES = (401, 4401), (400, 403, 4403), (1000, 1001, 1012)
_PROTOCOL_ERROR, _SESSION_TAKEN_OVER = 4400, 4409


class WorkerRefused(OrbitError):
    """Orbit rejected this worker's credential, permissions, queues or protocol. Reconnecting would not help."""


@dataclass(frozen=True)
class RuntimeSettings:
    drain_timeout: float
    with_traceback: bool
    decimals: bool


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
        self._crash: BaseException | None = None
        self._find_nodes = find_nodes
        self._tried_urls: set[str] = set()  # Since the last `welcome`.
        self._awake_at = elapsed()
        self._was_asked_to_stop = False
        self._recycling = recycling
        self._is_stopping = False
        self._holds_keys_until = 0.0  # set when the drain begins
        self._handover_at = math.inf  # When a process that is being recycled asks for its replacement.
        self._handlers = handlers
        self._credentials = credentials
        self._settings = settings
        self.log_event = log.emit
        self._numbers = Numbers.DECIMAL if settings.decimals else Numbers.EXACT
        self.protocol = WorkerProtocol(profile, self, numbers=self._numbers)
        self._publisher = ChildPublisher(credentials)
        self._threads = ThreadPool(profile.concurrency, name=f"orbit-{profile.worker_name}")
        self._coroutines = CoroutineLoop(name=f"orbit-{profile.worker_name}-coroutines")
        self._processes = ProcessHandlers(credentials)
        self._database_threads = DatabaseThreads()
        self._stuck = stuck.StuckHandlers()
        self._restart_reason: str | None = None
        self._run_in: dict[str, RunIn] = {}  # Keyed by attempt id, like `_contexts`.
        self._contexts: dict[str, Context] = {}
        self._ended: deque[tuple[Attempt, Report | None]] = deque()
        self._updates: deque[Callable[[], None]] = deque()  # Step reports, as calls to the protocol.
        self._progress: dict[Attempt, Progress] = {}  # The latest of each attempt, until the loop collects it.
        self._log_lines: deque[tuple[Attempt, str]] = deque(maxlen=QUEUED_LOG_LINES_MAX)
        self._is_wake_up_pending = False
        self.loop = asyncio.get_running_loop()
        self._frames_due = asyncio.Event()  # Wakes the writer.
        self._review_timer: asyncio.TimerHandle | None = None  # Wakes it to review the reserve.
        self._inquiry_threads = InquiryThreads(
            self.protocol.inquiries, handlers, self._coroutines, self._frames_due.set, settings.with_traceback
        )
        self._exiting = asyncio.Event()
        self._connection: ClientConnection | None = None
        self._sending_since: float | None = None
        self._reachable = True
        self._was_connected = False
        self._violations = 0
        self._awaits_drained = False

    # -- Running and stopping

    async def run(self) -> int:
        """Run until drained, and return the number of attempts left unfinished.

        Raises WorkerRefused and WorkerStuck.
        """
        orphan_guard = guard_against_orphans()
        ticker = asyncio.ensure_future(self._tick())
        ticker.add_done_callback(self._exit_if_crashed)
        try:
            with guarded_forks():
                await self._stay_connected()
        finally:
            ticker.cancel()
            unfinished = self.protocol.slots.unreported
            for attempt in unfinished:
                attempt.fail_pending_steps()
            self._threads.stop(timeout=0.0 if unfinished or self._stuck else JOIN_SECONDS)
            self._coroutines.stop()
            self._processes.stop()
            if not unfinished and not self.has_stuck_handlers:  # Otherwise their subprocesses end with this process.
                orphan_guard.close()
            self._publisher.close()
            self.log_event("stopped", left=len(unfinished))
        if self._crash is not None:
            raise self._crash
        if self._restart_reason is not None:
            raise stuck.WorkerStuck(f"the worker needs a restart: {self._restart_reason}")
        return len(unfinished)

    @property
    def has_stuck_handlers(self) -> bool:
        """Whether a handler was cancelled and has not stopped."""
        return self._stuck.watching

    def stop(self) -> None:
        """Drain and exit. A second call exits immediately. Like `pause` and `announce`, not thread-safe."""
        if self._was_asked_to_stop:
            self._exit()
        self._was_asked_to_stop = True
        self.drain()

    def drain(self) -> None:
        """Like the first `stop`, however often it is called."""
        if self._is_stopping:
            return
        self._holds_keys_until = elapsed() + self._settings.drain_timeout * KEY_HOLDING_SHARE
        self._is_stopping = True
        self.log_event(
            "draining", running=self.protocol.slots.running, drain_timeout=f"{self._settings.drain_timeout:g}"
        )
        self.protocol.drain()
        self.loop.call_later(self._settings.drain_timeout, self._exit)
        if self._connection is None and self.protocol.idle:
            self._exit()
        self._frames_due.set()

    def pause(self, paused: bool) -> None:
        if paused != self.protocol.paused:
            self.protocol.pause(paused)
            if paused:
                self.log_event("paused", running=self.protocol.slots.running)
            else:
                self.log_event("resumed")
            self._frames_due.set()

    def announce(self, profile: Profile) -> None:
        """Announce new queues or handlers. Only `hello` carries them, so the worker reconnects."""
        self.protocol.profile = profile
        self._reconnect()

    def _reconnect(self) -> None:
        if self._connection is None:  # A handshake with the previous `hello` may be in progress.
            self.loop.call_later(TICK_SECONDS, self._reconnect)
        else:
            self._abort_connection()

    def _exit(self) -> None:
        self._exiting.set()
        self._frames_due.set()
        self.loop.call_later(CLOSE_SECONDS, self._abort_connection)  # In case the closing handshake hangs.

    def _exit_if_crashed(self, task: asyncio.Task[None]) -> None:
        """Without its timers or its writer, the worker would stay connected and do nothing."""
        if not task.cancelled() and task.exception() is not None:
            self._crash = task.exception()
            self._exit()

    def _abort_connection(self) -> None:
        if self._connection is not None:
            self._connection.transport.abort()

    # -- Connections

    async def _stay_connected(self) -> None:
        failures = 0
        while not self._exiting.is_set():
            try:
                await self._serve_connection()
                failures = 0
            except _ConnectionFailure as failure:
                failures = 1 if self.protocol.connection.is_established else failures + 1
                self._on_failure(failure)
            finally:
                self.protocol.disconnected()
            if self._exiting.is_set() or (self.protocol.draining and self.protocol.idle):
                return
            if self.protocol.is_drained:
                await self._exiting.wait()  # Only handlers without a lease remain, and they need no connection.
                return
            delay = jittered(max(1, failures), first=RECONNECT_SECONDS_MIN, longest=RECONNECT_SECONDS_MAX)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._exiting.wait(), delay)
            if self._find_nodes is not None and not self._exiting.is_set():
                await self._choose_node(self._find_nodes)

    async def _choose_node(self, find_nodes: Callable[[], Sequence[str]]) -> None:
        """Try the listed nodes in turn, because a node that was killed stays listed for a while."""
        try:
            urls = await asyncio.wait_for(asyncio.to_thread(find_nodes), LOOKUP_SECONDS)
        except (ConnectionLost, TimeoutError) as error:
            if self._reachable:
                reason = str(error) or "the search for a node timed out"
                self.log_event("node_not_found", reason=reason, url=self._credentials.url)
            return
        if self._tried_urls.issuperset(urls):
            self._tried_urls.clear()
        untried = [url for url in urls if url not in self._tried_urls]
        if untried and self._credentials.url not in untried:
            self.log_event("node_changed", url=untried[0])
            self._use(replace(self._credentials, url=untried[0]))

    def _use(self, credentials: Credentials) -> None:
        self._credentials = credentials
        self._publisher.use(credentials)
        self._processes.credentials = credentials

    async def _serve_connection(self) -> None:
        """Open and serve one connection. Returns after an intended close, and raises _ConnectionFailure otherwise."""
        websocket = await self._open()
        writer: asyncio.Task[None] | None = None
        try:
            await websocket.send(self.protocol.connected(elapsed()))
            async with asyncio.timeout(OPEN_SECONDS):
                while not self.protocol.connection.is_established:
                    self._receive(await websocket.recv())
            self._on_welcome()
            self._connection = websocket
            writer = asyncio.ensure_future(self._write(websocket))
            writer.add_done_callback(self._exit_if_crashed)
            self._frames_due.set()
            while True:
                self._receive(await websocket.recv())
                self._frames_due.set()
        except ConnectionClosed as closed:
            done = self._is_done()
            if closed.rcvd is None and not done:
                raise _ConnectionFailure(str(closed.__cause__ or "closed without a close frame")) from closed
            if closed.rcvd is not None and not (done and closed.rcvd.code in _NORMAL_CLOSES):
                reason = f"{closed.rcvd.code} {closed.rcvd.reason}".strip()
                raise _ConnectionFailure(reason, closed.rcvd.code) from closed
        except TimeoutError as error:
            raise _ConnectionFailure("timed out waiting for welcome") from error
        except ProtocolViolation as violation:
            raise _ConnectionFailure(str(violation), _PROTOCOL_ERROR) from violation
        finally:
            self._connection = None
            if writer is not None:
                writer.cancel()
            with contextlib.suppress(ConnectionClosed):
                await websocket.close()

    async def _open(self) -> ClientConnection:
        self._tried_urls.add(self._credentials.url)
        try:
            return await open_websocket(self._credentials, open_seconds=OPEN_SECONDS, close_seconds=CLOSE_SECONDS)
        except InvalidStatus as refusal:
            status, explanation = refusal.response.status_code, orbits_explanation(refusal)
            if explanation is not None:
                raise _ConnectionFailure(f"HTTP {status}: {explanation}", status) from refusal
            if status in _CREDENTIAL_REFUSED:  # A proxy may have replaced the body of Orbit's response.
                self._renew_credential()
            raise _ConnectionFailure(f"HTTP {status}, not from Orbit but probably from a proxy") from refusal
        except (OSError, EOFError, TimeoutError, InvalidHandshake) as error:
            raise _ConnectionFailure(str(error) or type(error).__name__) from error

    def _receive(self, frame: str | bytes) -> None:
        if not isinstance(frame, str):
            raise ProtocolViolation("unexpected binary frame")
        self.protocol.receive(frame, elapsed())
        self._inquiry_threads.start_taken()

    def _on_welcome(self) -> None:
        self._reachable = True
        self._tried_urls.clear()
        if self._was_connected:
            self.log_event("reconnected", node=self.protocol.node_id, running=self.protocol.slots.running)
            return
        self._was_connected = True
        profile = self.protocol.profile
        self.log_event(
            "started",
            name=profile.worker_name,
            queues=[self._credentials.queue_name(queue_id) for queue_id in profile.queue_ids],
            handlers=[handler.label for handler in self._handlers],
            concurrency=profile.concurrency,
            prefetch=profile.capacity,
            node=self.protocol.node_id,
        )

    def _is_done(self) -> bool:
        """Whether the worker has no further use for the current connection."""
        if self._exiting.is_set() or self.protocol.is_drained:
            return True
        return self.protocol.connection.state is ConnectionState.NODE_DRAINING and self.protocol.idle

    def _on_failure(self, failure: _ConnectionFailure) -> None:
        """Handle a lost or refused connection. Raises WorkerRefused if reconnecting cannot help."""
        code = failure.code
        was_established = self.protocol.connection.is_established
        if code in _CREDENTIAL_REFUSED:
            if not self._renew_credential():
                raise self._refused(failure, "the credential is invalid or no longer valid")
        elif code in _FORBIDDEN:
            raise self._refused(failure, failure.reason)
        elif code == _PROTOCOL_ERROR and not was_established and self.protocol.fall_back_to_old_hello():
            return  # The server may be older, so the next `hello` omits the newer fields.
        elif code == _PROTOCOL_ERROR:
            self._violations += 1
            if self._violations >= VIOLATIONS_MAX:
                raise self._refused(failure, failure.reason)
        elif code == _SESSION_TAKEN_OVER:
            self.protocol.session_id = None
        if code != _PROTOCOL_ERROR:
            self._violations = 0
        if was_established:
            self.log_event("disconnected", reason=failure.reason, running=self.protocol.slots.running)
        elif self._reachable:
            self._reachable = False
            self.log_event("unreachable", url=self._credentials.url, reason=failure.reason)

    def _renew_credential(self) -> bool:
        """Read the credentials file again, and return whether it has another token."""
        fresh = self._credentials.read_again()
        if fresh.token == self._credentials.token:
            return False
        self.log_event("credential_renewed", path=str(fresh.path))
        self._use(fresh)
        return True

    def _refused(self, failure: _ConnectionFailure, reason: str) -> WorkerRefused:
        self.log_event("refused", reason=reason)
        detail = "" if reason == failure.reason else f" ({failure.reason})"
        return WorkerRefused(f"{self._credentials.url} refuses this worker: {reason}{detail}")

    # -- Tasks and callbacks in the event loop

    async def _write(self, websocket: ClientConnection) -> None:
        """Send the frames that are due, until the connection ends."""
        with contextlib.suppress(ConnectionClosed):
            while True:
                await self._frames_due.wait()
                self._frames_due.clear()
                for frame in self.protocol.frames(elapsed()):
                    self._sending_since = elapsed()
                    await websocket.send(frame)
                self._sending_since = None
                self._schedule_review()
                if self._is_done():
                    await websocket.close()
                    return
                is_drain_acknowledged = self.protocol.state is State.DRAIN_ACKNOWLEDGED
                if is_drain_acknowledged and self.protocol.idle and not self._awaits_drained:
                    self._awaits_drained = True
                    self.loop.call_later(DRAINED_SECONDS, self._exit)

    def _schedule_review(self) -> None:
        review_at = max(self.protocol.offers.review_at, self.protocol.connection.retry_at)
        if self._review_timer is None and review_at < math.inf:
            self._review_timer = self.loop.call_later(review_at - elapsed(), self._on_review_due)

    def _on_review_due(self) -> None:
        self._review_timer = None
        self._frames_due.set()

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
            if self._stuck.watching:
                self._free_stuck_slots(now)
            if self._recycling is not None:
                self._follow_supervisor(self._recycling, now)
            self._frames_due.set()
            cannot_send = self._sending_since is not None and now - self._sending_since > SEND_SECONDS_MAX
            if self._connection is not None and (cannot_send or self.protocol.connection.is_silent(now)):
                self._abort_connection()
            if self.protocol.draining and self._connection is None and self.protocol.idle:
                self._exit()
            await asyncio.sleep(tick)

    def _report_stall(self) -> None:
        """Explain a pause of the loop that was long enough to miss a renewal."""
        before, self._awake_at = self._awake_at, elapsed()
        seconds = self._awake_at - before
        if self._contexts and seconds > self.protocol.leases.lease_seconds / 3:
            handlers = sorted({context.task.handler for context in self._contexts.values()})
            self.log_event("stalled", seconds=round(seconds, 1), handlers=handlers)

    def _free_stuck_slots(self, now: float) -> None:
        """Reuse the slots of handlers that do not stop, and drain when only a restart can help."""
        is_loop_blocked = self._coroutines.blocked_seconds(now) > stuck.GRACE_SECONDS / 2
        for attempt in self._stuck.newly_stuck(now):
            self.protocol.abandon(attempt)
            self._pulse.end(attempt.attempt_id)
            self.log_event("stuck", handler=attempt.task["handler"], **attempt.task_ids, stuck=len(self._stuck))
            if self._run_in[attempt.attempt_id] is RunIn.THREAD:
                with errors_printed("replacing a stuck thread"):
                    self._threads.replace_stuck()
            elif is_loop_blocked:
                # The loop cannot be replaced, because the program's clients and locks are bound to it.
                self._drain_for_restart("a coroutine blocks the event loop of all coroutine handlers")
        if self._stuck and lasting_loop.held_up_seconds() > stuck.GRACE_SECONDS:
            self._drain_for_restart("a task blocks the event loop of other async Django tasks")
        # One outage can make every running handler lose its lease. That alone must not stop the worker.
        if len(self._stuck) > self.protocol.profile.concurrency:
            reason = f"{len(self._stuck)} handlers did not stop after their attempts ended"
            if self._recycling is None:
                self._drain_for_restart(reason)
            else:
                self._recycle(reason)

    def _should_hand_back(self, context: Context) -> bool:
        # A wait would end a canceled task that is still undoing its work.
        if not self._is_stopping or context.cancelled:
            return False
        # A wait releases the resource key, so the task first gets a chance to finish.
        return context.task.resource_key is None or elapsed() >= self._holds_keys_until

    def _drain_for_restart(self, reason: str) -> None:
        if self._restart_reason is None and not self._is_stopping:
            self._restart_reason = reason
            self.log_event("restart_needed", reason=reason)
            self.drain()

    def _follow_supervisor(self, recycling: Recycling, now: float) -> None:
        if recycling.stop_requested and not self._is_stopping:
            self.stop()
        self._check_limits()
        # While every slot is busy, a replacement would only exceed the concurrency.
        has_idle_slots = now >= self._handover_at and self.protocol.slots.free > 0
        if has_idle_slots or self._restart_reason is not None:
            self._handover_at = math.inf
            recycling.request_replacement()

    def _check_limits(self) -> None:
        if self._recycling is not None and not self.protocol.draining:
            reason = self._recycling.reached_limit(self.protocol.slots.started, self._processes.pids)
            if reason is not None:
                self._recycle(reason)

    def _recycle(self, reason: str) -> None:
        """Drain without a time limit: nobody waits for this process, and no running task may be lost."""
        if not self.protocol.draining:
            name, running = self.protocol.profile.worker_name, self.protocol.slots.running
            self.log_event("recycling", name=name, reason=reason, running=running)
            self.protocol.drain()
            self._handover_at = elapsed() + HANDOVER_SECONDS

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
            if (last_progress := self._progress.pop(attempt, None)) is not None:
                self.protocol.progress(attempt, last_progress)
            self._contexts.pop(attempt.attempt_id, None)
            self._pulse.end(attempt.attempt_id)
            run_in = self._run_in.pop(attempt.attempt_id, None)
            if not self._stuck.ended(attempt):
                self.protocol.report(attempt, report)
                continue
            self.protocol.report_late(attempt, report)
            if run_in is RunIn.THREAD:
                self._threads.retire_one()
        self._check_limits()  # Before the freed slots are filled.
        self._frames_due.set()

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
        with errors_printed(f"running {handler.label}", also=BaseException):  # Without a report, the lease expires.
            if handler.run_in is RunIn.PROCESS:
                report = self._processes.execute(handler, context, attempt, with_traceback=with_traceback)
            else:
                with fresh_connections():
                    report = execute(handler, context, with_traceback=with_traceback)
        self._end(attempt, report)

    async def _run_coroutine(self, attempt: Attempt, handler: Handler, context: Context) -> None:
        report = None
        with errors_printed(f"running {handler.label}", also=asyncio.CancelledError):
            async with self._database_threads.own_thread():
                report = await execute_coroutine(handler, context, with_traceback=self._settings.with_traceback)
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


@dataclass(eq=False)
class _ConnectionFailure(Exception):
    """A connection was refused or lost. `code` is Orbit's HTTP status for the handshake, or the close code."""

    reason: str
    code: int | None = None
