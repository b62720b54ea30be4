"""Runs a worker: one connection in an event loop, handlers in threads, coroutines or processes.

The loop never runs a handler or waits for one, so that leases are renewed whatever handlers do. Handlers queue their
reports and wake the loop at most once for however many are ready.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial

from websockets.asyncio.client import ClientConnection
from websockets.exceptions import ConnectionClosed, InvalidHandshake, InvalidStatus

from orbit_sdk.client.repeating import jittered
from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.jsoncodec import Numbers
from orbit_sdk.errors import OrbitError
from orbit_sdk.worker import stuck
from orbit_sdk.worker.connecting import open_websocket
from orbit_sdk.worker.events import EventLog, logger
from orbit_sdk.worker.handling.context import Context, OfferedTask, Progress
from orbit_sdk.worker.handling.flows import built_in_handler
from orbit_sdk.worker.handling.handlers import Handler, Handlers, RunIn
from orbit_sdk.worker.handling.publishing import ChildPublisher
from orbit_sdk.worker.handling.steps import Steps
from orbit_sdk.worker.observers import errors_printed
from orbit_sdk.worker.outcomes import Report
from orbit_sdk.worker.running.django_connections import DatabaseThreads, fresh_connections
from orbit_sdk.worker.running.execution import execute, execute_coroutine
from orbit_sdk.worker.running.executors import CoroutineLoop, ThreadPool
from orbit_sdk.worker.running.forks import guarded_forks
from orbit_sdk.worker.running.processes import ProcessHandlers
from orbit_sdk.worker.session.attempts import Attempt, StepReport
from orbit_sdk.worker.session.lease_clock import elapsed
from orbit_sdk.worker.session.messages import Profile, ProtocolViolation
from orbit_sdk.worker.session.protocol import WorkerProtocol

OPEN_SECONDS = 10.0  # for the handshake, and again for `welcome`
CLOSE_SECONDS = 2.0
STUCK_SECONDS_MAX = 10.0  # a send that the peer does not take for so long is a dead connection
RECONNECT_SECONDS_MIN, RECONNECT_SECONDS_MAX = 0.1, 10.0
VIOLATIONS_MAX = 3  # protocol errors in a row, after which reconnecting would only repeat them
JOIN_SECONDS = 0.5
TICK_SECONDS = 0.2
GATHER_SECONDS = 0.001  # handlers that began together end together: their reports share a message and a commit
LINES_WAITING_MAX = 100_000  # of handlers that write faster than the loop reads
DRAINED_SECONDS = 1.0  # how long an idle worker waits for `drained`: the node may be waiting for an abandoned lease
# HTTP statuses of the handshake, and close codes
_CREDENTIAL_REFUSED, _FORBIDDEN, _NORMAL_CLOSES = (401, 4401), (400, 403, 4403), (1000, 1001, 1012)
_PROTOCOL_ERROR, _TAKEN_OVER = 4400, 4409


class WorkerRefused(OrbitError):
    """Orbit refuses this worker for its credential, rights, queues or protocol. Reconnecting would not help."""


@dataclass(frozen=True)
class RuntimeSettings:
    drain_timeout: float
    with_traceback: bool
    decimals: bool


class Runtime:
    """One run of a worker. It belongs to the event loop in which it is created."""

    def __init__(
        self, profile: Profile, handlers: Handlers, credentials: Credentials, settings: RuntimeSettings, log: EventLog
    ) -> None:
        self._profile = profile
        self._handlers = handlers
        self._credentials = credentials
        self._settings = settings
        self.note = log.emit
        self._numbers = Numbers.DECIMAL if settings.decimals else Numbers.EXACT
        self.protocol = WorkerProtocol(profile, self, numbers=self._numbers)
        self._publisher = ChildPublisher(credentials)
        self._threads = ThreadPool(profile.concurrency, name=f"orbit-{profile.worker_name}")
        self._coroutines = CoroutineLoop(name=f"orbit-{profile.worker_name}-coroutines")
        self._processes = ProcessHandlers(credentials)
        self._database_threads = DatabaseThreads()
        self._stuck = stuck.StuckHandlers()
        self._restart_reason: str | None = None
        self._run_in: dict[str, RunIn] = {}  # by attempt, like the contexts
        self._contexts: dict[str, Context] = {}
        self._ended: deque[tuple[Attempt, Report | None]] = deque()
        self._updates: deque[Callable[[], None]] = deque()  # progress and steps, as calls of the protocol
        self._written: deque[tuple[Attempt, str]] = deque(maxlen=LINES_WAITING_MAX)
        self._awake = False
        self.loop = asyncio.get_running_loop()
        self._due, self._leaving = asyncio.Event(), asyncio.Event()
        self._connection: ClientConnection | None = None
        self._sending_since: float | None = None
        self._reachable = True
        self._was_connected = False
        self._violations = 0
        self._awaits_drained = False

    # -- Running and stopping

    async def run(self) -> int:
        """Work until drained, and return how many attempts were left to their leases.

        Raises WorkerRefused and WorkerStuck.
        """
        ticker = asyncio.ensure_future(self._tick())
        try:
            with guarded_forks():
                await self._stay_connected()
        finally:
            ticker.cancel()
            left = self.protocol.unreported
            for attempt in left:
                attempt.give_up_steps()
            self._threads.stop(timeout=0.0 if left or self._stuck else JOIN_SECONDS)
            self._coroutines.stop()
            self._processes.stop()
            self._publisher.close()
            self.note("stopped", left=len(left))
        if self._restart_reason is not None:
            raise stuck.WorkerStuck(f"the worker needs a restart: {self._restart_reason}")
        return len(left)

    def stop(self) -> None:
        """Drain and leave; called again, leave at once. Like `pause`, to be called in the loop's thread."""
        if self.protocol.draining:
            self._leave()
            return
        self.note("draining", running=self.protocol.running, drain_timeout=f"{self._settings.drain_timeout:g}")
        self.protocol.drain()
        self.loop.call_later(self._settings.drain_timeout, self._leave)
        if self._connection is None and self.protocol.idle:
            self._leave()
        self._due.set()

    def pause(self, paused: bool) -> None:
        if paused != self.protocol.paused:
            self.protocol.pause(paused)
            if paused:
                self.note("paused", running=self.protocol.running)
            else:
                self.note("resumed")
            self._due.set()

    def _leave(self) -> None:
        self._leaving.set()
        self._due.set()
        self.loop.call_later(CLOSE_SECONDS, self._cut)  # if the peer does not let itself be closed

    def _cut(self) -> None:
        if self._connection is not None:
            self._connection.transport.abort()

    # -- Connections

    async def _stay_connected(self) -> None:
        failures = 0
        while not self._leaving.is_set():
            try:
                await self._one_connection()
                failures = 0
            except _Failure as failure:
                failures = 1 if self.protocol.welcomed else failures + 1
                self._on_failure(failure)
            finally:
                self.protocol.disconnected()
            if self._leaving.is_set() or (self.protocol.draining and self.protocol.idle):
                return
            delay = jittered(max(1, failures), first=RECONNECT_SECONDS_MIN, longest=RECONNECT_SECONDS_MAX)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._leaving.wait(), delay)

    async def _one_connection(self) -> None:
        """From the handshake to the close. Returns when this worker closed it; raises _Failure otherwise."""
        websocket = await self._open()
        writer: asyncio.Task[None] | None = None
        try:
            await websocket.send(self.protocol.connected(elapsed()))
            async with asyncio.timeout(OPEN_SECONDS):
                while not self.protocol.welcomed:
                    self._receive(await websocket.recv())
            self._on_welcome()
            self._connection = websocket
            writer = asyncio.ensure_future(self._write(websocket))
            self._due.set()
            while True:
                self._receive(await websocket.recv())
                self._due.set()
        except ConnectionClosed as closed:
            done = self._is_done()
            if closed.rcvd is None and not done:
                raise _Failure(str(closed.__cause__ or "cut")) from closed
            if closed.rcvd is not None and not (done and closed.rcvd.code in _NORMAL_CLOSES):
                raise _Failure(f"{closed.rcvd.code} {closed.rcvd.reason}".strip(), closed.rcvd.code) from closed
        except TimeoutError as error:
            raise _Failure("no welcome came in time") from error
        except ProtocolViolation as violation:
            raise _Failure(str(violation), _PROTOCOL_ERROR) from violation
        finally:
            self._connection = None
            if writer is not None:
                writer.cancel()
            with contextlib.suppress(ConnectionClosed):
                await websocket.close()

    async def _open(self) -> ClientConnection:
        try:
            return await open_websocket(self._credentials, open_seconds=OPEN_SECONDS, close_seconds=CLOSE_SECONDS)
        except InvalidStatus as refusal:
            status = refusal.response.status_code
            raise _Failure(f"HTTP {status}", status) from refusal
        except (OSError, TimeoutError, InvalidHandshake) as error:
            raise _Failure(str(error) or type(error).__name__) from error

    def _receive(self, frame: str | bytes) -> None:
        if not isinstance(frame, str):
            raise ProtocolViolation("a binary frame")
        self.protocol.receive(frame, elapsed())

    def _on_welcome(self) -> None:
        self._reachable = True
        if self._was_connected:
            self.note("reconnected", node=self.protocol.node_id, running=self.protocol.running)
            return
        self._was_connected = True
        profile = self._profile
        self.note(
            "started",
            name=profile.worker_name,
            queues=[self._credentials.queue_name(queue_id) for queue_id in profile.queue_ids],
            handlers=[handler.label for handler in self._handlers],
            concurrency=profile.concurrency,
            prefetch=profile.capacity,
            node=self.protocol.node_id,
        )

    def _is_done(self) -> bool:
        return self._leaving.is_set() or self.protocol.drained or (self.protocol.node_drains and self.protocol.idle)

    def _on_failure(self, failure: _Failure) -> None:
        """Decide what a lost or refused connection means. Raises WorkerRefused if reconnecting cannot help."""
        code = failure.code
        if code in _CREDENTIAL_REFUSED:
            fresh = self._credentials.read_again()
            if fresh.token == self._credentials.token:
                raise self._refused(failure, "the credential is not valid (any more)")
            self.note("credential_renewed", path=str(fresh.path))
            self._credentials = fresh
            self._publisher.use(fresh)
            self._processes.credentials = fresh
        elif code in _FORBIDDEN:
            raise self._refused(failure, failure.reason)
        elif code == _PROTOCOL_ERROR and not self.protocol.welcomed and self.protocol.hello_refused():
            return  # an older server: the next hello is one that it knows
        elif code == _PROTOCOL_ERROR:
            self._violations += 1
            if self._violations >= VIOLATIONS_MAX:
                raise self._refused(failure, failure.reason)
        elif code == _TAKEN_OVER:
            self.protocol.session_id = None
        if code != _PROTOCOL_ERROR:
            self._violations = 0
        if self.protocol.welcomed:
            self.note("disconnected", reason=failure.reason, running=self.protocol.running)
        elif self._reachable:
            self._reachable = False
            self.note("unreachable", url=self._credentials.url, reason=failure.reason)

    def _refused(self, failure: _Failure, reason: str) -> WorkerRefused:
        self.note("refused", reason=reason)
        more = "" if reason == failure.reason else f" ({failure.reason})"
        return WorkerRefused(f"{self._credentials.url} refuses this worker: {reason}{more}")

    # -- The loop's side of the work

    async def _write(self, websocket: ClientConnection) -> None:
        """Send the frames that are due, until the connection ends."""
        with contextlib.suppress(ConnectionClosed):
            while True:
                await self._due.wait()
                self._due.clear()
                for frame in self.protocol.frames(elapsed()):
                    self._sending_since = elapsed()
                    await websocket.send(frame)
                self._sending_since = None
                if self._is_done():
                    await websocket.close()
                    return
                if self.protocol.drain_acknowledged and self.protocol.idle and not self._awaits_drained:
                    self._awaits_drained = True
                    self.loop.call_later(DRAINED_SECONDS, self._leave)

    async def _tick(self) -> None:
        """Drive what depends on time: renewals, heartbeats, expiring leases, dead connections."""
        while True:
            now = elapsed()
            tick = min(TICK_SECONDS, self.protocol.leases.lease_seconds / 15)
            self.protocol.expire(now + tick)  # rather a tick early than a tick late
            if self._stuck.watching:
                self._free_stuck_slots(now)
            self._due.set()
            cannot_send = self._sending_since is not None and now - self._sending_since > STUCK_SECONDS_MAX
            if self._connection is not None and (cannot_send or self.protocol.is_silent(now)):
                self._cut()
            if self.protocol.draining and self._connection is None and self.protocol.idle:
                self._leave()
            await asyncio.sleep(tick)

    def _free_stuck_slots(self, now: float) -> None:
        """Reuse the slots of handlers that do not stop, and drain when only a restart can help."""
        is_loop_blocked = self._coroutines.blocked_seconds(now) > stuck.GRACE_SECONDS / 2
        for attempt in self._stuck.newly_stuck(now):
            self.protocol.abandon(attempt)
            self.note("stuck", handler=attempt.task["handler"], task_id=attempt.task["task_id"], stuck=len(self._stuck))
            if self._run_in[attempt.attempt_id] is RunIn.THREAD:
                with errors_printed("replacing a stuck thread"):
                    self._threads.replace_stuck()
            elif is_loop_blocked:
                # A new loop would not do: the program's clients and locks are bound to this one.
                self._drain_for_restart("a coroutine blocks the event loop of all coroutine handlers")
        # One outage can cost every running handler its lease. That alone must not end the worker.
        if len(self._stuck) > self._profile.concurrency:
            self._drain_for_restart(f"{len(self._stuck)} handlers did not stop after their attempts were over")

    def _drain_for_restart(self, reason: str) -> None:
        if self._restart_reason is None and not self.protocol.draining:
            self._restart_reason = reason
            self.note("restart_needed", reason=reason)
            self.stop()

    def _wake(self) -> None:
        """From a handler's thread: at most one wake-up of the loop for however many reports are ready."""
        if not self._awake:
            self._awake = True
            try:
                self.loop.call_soon_threadsafe(self._gather_soon)
            except RuntimeError:
                # The worker has left; it has counted this attempt as left to its lease.
                with errors_printed("a log handler"):
                    logger.debug("a handler ended after its worker had left")

    def _gather_soon(self) -> None:
        if self.protocol.running > len(self._ended) > 0:
            self.loop.call_later(GATHER_SECONDS, self._gather)
        else:
            self._gather()

    def _gather(self) -> None:
        self._awake = False  # before looking: what is put in after this wakes the loop again
        while self._written:
            self.protocol.write_log(*self._written.popleft())
        while self._updates:
            self._updates.popleft()()
        while self._ended:
            attempt, report = self._ended.popleft()
            self._contexts.pop(attempt.attempt_id, None)
            run_in = self._run_in.pop(attempt.attempt_id, None)
            if not self._stuck.ended(attempt):
                self.protocol.report(attempt, report)
                continue
            self.note("result_discarded", attempt_id=attempt.attempt_id, task_id=attempt.task["task_id"])
            if run_in is RunIn.THREAD:
                self._threads.retire_one()
        self._due.set()

    # -- What the protocol asks for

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
                context.task, attempt.steps, report, in_coroutine=in_coroutine, now=self._now, numbers=self._numbers
            )
        self._run_in[attempt.attempt_id] = handler.run_in
        try:
            if in_coroutine:
                self._coroutines.submit(attempt.attempt_id, self._run_coroutine(attempt, handler, context))
            else:
                job = partial(self._run_function, attempt, handler, context)
                self._threads.submit(job, busy=self.protocol.running)
        except (RuntimeError, OSError) as error:
            message = f"the thread for {handler.label} did not start: {error}"
            self._end(attempt, Report("FAILED", code="THREAD_NOT_STARTED", message=message))

    def cancel(self, attempt: Attempt, reason: str) -> None:
        context = self._contexts.get(attempt.attempt_id)
        if context is not None:
            context._cancel(reason)
            self._coroutines.cancel(attempt.attempt_id)
            if self._run_in[attempt.attempt_id] is not RunIn.PROCESS:  # its supervisor kills a child
                self._stuck.watch(attempt)

    # -- In the handlers' threads

    def _run_function(self, attempt: Attempt, handler: Handler, context: Context) -> None:
        report, with_traceback = None, self._settings.with_traceback
        with errors_printed(f"running {handler.label}", also=BaseException):  # without a report, the lease decides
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
        return report.answer

    def _report_progress(self, attempt: Attempt, progress: Progress) -> None:
        self._updates.append(partial(self.protocol.progress, attempt, progress))
        self._wake()

    def _write_log(self, attempt: Attempt, text: str) -> None:
        self._written.append((attempt, text))
        self._wake()


@dataclass(eq=False)
class _Failure(Exception):
    """A connection was refused or lost. `code` is the HTTP status of the handshake or the close code."""

    reason: str
    code: int | None = None
