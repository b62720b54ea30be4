"""Runs a worker: one connection in an event loop, handlers in threads, coroutines or processes.

The loop never runs a handler or waits for one, so a slow handler cannot delay lease renewals unless it holds the GIL.
The runtime reacts to three things:

1. A message arrives. `Link` passes it to the protocol, which calls `execute` when an attempt may begin.
2. A handler puts its progress or outcome into the `Inbox`. `_collect` passes that to the protocol.
3. Time passes, and `_tick` runs the timers.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.jsoncodec import Numbers
from orbit_sdk.worker.connecting import Connector, Link, WorkerRefused
from orbit_sdk.worker.handling.flows import built_in_handler
from orbit_sdk.worker.handling.handlers import Handlers
from orbit_sdk.worker.outcomes import Report
from orbit_sdk.worker.receiving import ActiveAttempts, ContextFactory, Inbox, Intake
from orbit_sdk.worker.reporting.events import EventLog, EventQueue
from orbit_sdk.worker.reporting.pulse import Beat, Pulse
from orbit_sdk.worker.running.inquiries import InquiryThreads
from orbit_sdk.worker.running.pool import PoolOptions
from orbit_sdk.worker.running.runners import ProcessPools, Runners
from orbit_sdk.worker.running.stuck import LingeringAttempts
from orbit_sdk.worker.running.system.forks import guarded_forks
from orbit_sdk.worker.running.system.orphans import guard_against_orphans
from orbit_sdk.worker.session.attempts import Attempt
from orbit_sdk.worker.session.lease_clock import elapsed
from orbit_sdk.worker.session.messages import Profile
from orbit_sdk.worker.session.protocol import WorkerProtocol
from orbit_sdk.worker.stopping.blockages import BlockageMonitor
from orbit_sdk.worker.stopping.draining import Recycling, Shutdown, Stopping
from orbit_sdk.worker.stopping.exit_reports import process_exit
from orbit_sdk.worker.workflows.publishing import ChildPublisher

__all__ = ["Runtime", "RuntimeSettings", "WorkerRefused"]

TICK_SECONDS = 0.2
# A renewal is due after a third of the lease, and must not be sent late.
_TICKS_PER_LEASE_MIN = 15
# A hand-back frees the task's resource key, so another task with the key could start while this one is half done.
# A task with a resource key therefore first gets this share of the drain timeout to finish.
RESOURCE_KEY_SHARE = 0.5


@dataclass(frozen=True)
class RuntimeSettings:
    drain_timeout: float
    with_traceback: bool
    decimals: bool
    pools: Mapping[str, PoolOptions] = field(default_factory=dict)  # by handler version, for those with their own pool
    before_connecting: Callable[[], None] | None = None  # runs in a thread, once the pools are ready
    while_draining: Callable[[], None] = lambda: None


class Runtime:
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
        self.loop = asyncio.get_running_loop()
        self._handlers = handlers
        self._settings = settings
        self._was_connected = False
        self._rest: asyncio.Event | None = None  # exists during the long pause of an idle tick, which setting it ends
        self._events = EventQueue(log)
        self.log_event = self._events.emit
        self._pulse = Pulse(on_beat)
        self._stopping = Stopping(resource_key_seconds=settings.drain_timeout * RESOURCE_KEY_SHARE)

        numbers = Numbers.DECIMAL if settings.decimals else Numbers.EXACT
        self.protocol = WorkerProtocol(profile, self, numbers=numbers)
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
            on_crash=self._crash,
        )

        self._inbox = Inbox(self.protocol, self._collect)
        self._publisher = ChildPublisher(credentials)
        self._contexts = ContextFactory(self._inbox, self._publisher, self.protocol.leases, self._stopping, numbers)
        self._pools = ProcessPools(settings.pools, handlers, credentials, self._inbox.wake)
        lingering = LingeringAttempts(self.protocol.leases)
        self._runners = Runners(
            profile,
            self._pools,
            with_traceback=settings.with_traceback,
            on_outcome=lingering.note_outcome,
            on_end=self._inbox.end,
        )
        self._attempts = ActiveAttempts(self.protocol, self._runners, self._inbox, lingering, self._pulse)
        self._inquiry_threads = InquiryThreads(
            self.protocol.inquiries,
            handlers,
            self._runners.coroutines,
            self._link.send_soon,
            settings.with_traceback,
            self._publisher,
        )

        self.intake = Intake(self.protocol, self._link, handlers, lingering, self.log_event)
        self.shutdown = Shutdown(
            self._stopping,
            self.protocol,
            self._link,
            self._attempts,
            self._pools,
            drain_timeout=settings.drain_timeout,
            recycling=recycling,
            log_event=self.log_event,
        )
        self._blockages = BlockageMonitor(
            self.protocol, self._attempts, self._runners, self.intake, self.shutdown, self.log_event
        )

    async def run(self) -> int:
        """Return the number of unfinished attempts. Raises WorkerRefused and WorkerStuck."""
        self._events.start()
        orphan_guard = guard_against_orphans()
        ticker = asyncio.ensure_future(self._tick())
        ticker.add_done_callback(self._exit_if_crashed)
        try:
            with guarded_forks():
                await self._prepare()
                await self._link.run()
                await self.shutdown.wait_for_observers()
            if self.protocol.draining:
                # Handlers that have outlasted the drain stop only when this process exits. So a helper process reports
                # them to the server after the exit.
                process_exit.report_afterwards(self.protocol, self._connector.credentials)
        finally:
            ticker.cancel()
            unfinished = self.shutdown.unfinished()
            for attempt in unfinished:
                attempt.fail_pending_steps()  # Its handler would wait forever for the server to confirm a step.
            threads_can_end = not unfinished and not self._attempts.stuck
            self._runners.stop(join_threads=threads_can_end)
            # The guard kills the tasks' subprocesses at the exit, so it stays open while any of their code runs.
            if not unfinished and not self.has_stuck_handlers:
                orphan_guard.close()
            self._publisher.close()
            self.log_event("stopped", left=len(unfinished))
            await self._events.close()
        if self._stopping.error is not None:
            raise self._stopping.error
        return len(unfinished)

    async def _prepare(self) -> None:
        """Wait for the child processes to start, and then call `before_connecting`. A drain ends the wait."""
        starting = self._pools.prepare()
        while not all(process.done() for process in starting):
            if self.protocol.draining:
                return
            await asyncio.sleep(TICK_SECONDS / 10)
        if self._settings.before_connecting is not None and not self.protocol.draining:
            await asyncio.to_thread(self._settings.before_connecting)

    @property
    def has_stuck_handlers(self) -> bool:
        has_cancelled_handler = self._attempts.stuck.watching
        has_blocked_observers = bool(self._attempts.lingering)
        return has_cancelled_handler or has_blocked_observers

    def child_pids(self) -> list[int]:
        return self._pools.pids()

    # -- Controls, which must be called in the event loop

    def stop(self) -> None:
        self.shutdown.stop()

    def drain(self) -> None:
        self.shutdown.drain()

    @property
    def drain_ends_at(self) -> float | None:
        return self.shutdown.drain_ends_at

    def pause(self, paused: bool) -> None:
        self.intake.pause(paused)

    def announce(self, profile: Profile) -> None:
        self.intake.announce(profile)

    def wake(self) -> None:
        """End an idle tick's pause early."""
        if self._rest is not None:
            self._rest.set()

    # -- Tasks and callbacks in the event loop

    async def _tick(self) -> None:
        while True:
            self._blockages.report_stall()
            now = elapsed()
            longest_pause = self.protocol.leases.lease_seconds / _TICKS_PER_LEASE_MIN
            tick = min(TICK_SECONDS, longest_pause)
            # Cancel the handlers whose leases end before the next tick. One tick early is safer than one tick late.
            self.protocol.expire(now + tick)
            self._pulse.tick(
                is_connected=self.protocol.connection.is_established,
                running=self.protocol.slots.running,
                lease_seconds=self.protocol.leases.lease_seconds,
            )
            self._inbox.forward_progress()
            self._blockages.check(now)
            for pool in self._pools:
                pool.maintain(now)
            self.shutdown.follow_supervisor(now)
            self._link.send_soon()
            self._link.abort_if_dead(now)
            self._link.exit_if_nothing_to_drain()
            if self.protocol.draining:
                self._settings.while_draining()
            if self._is_idle():
                idle_pause = min(self._pulse.seconds_until_due, longest_pause)
                await self._rest_for(max(tick, idle_pause))
            else:
                await asyncio.sleep(tick)

    def _is_idle(self) -> bool:
        """Whether the tick may slow down, because only health checks, heartbeats and idle child processes need it."""
        protocol, connection = self.protocol, self.protocol.connection
        if self._attempts:
            return False
        if any(protocol.slots):  # The worker has an offer, or an attempt whose result is not acknowledged.
            return False
        if not protocol.idle:  # An inquiry is pending, or the result of an attempt that has lost its lease.
            return False
        if connection.announced_reserve:  # It prefetches tasks. The tick must reduce that once no more tasks finish.
            return False
        if not connection.is_established or elapsed() < connection.retry_at:
            return False
        if self.intake.is_loop_blocked:  # The tick must notice when the loop of the coroutine handlers runs again.
            return False
        return not protocol.draining

    async def _rest_for(self, seconds: float) -> None:
        self._rest = asyncio.Event()
        timer = self.loop.call_later(seconds, self.wake)
        try:
            await self._rest.wait()
        finally:
            timer.cancel()
            self._rest = None

    def _collect(self) -> None:
        self._blockages.report_stall()  # First, so that the log can still name the handler that stalled this loop.
        self._inbox.forward_updates()
        self._attempts.report_ended()
        # The slots of children that are still starting get no task yet.
        self.protocol.slots.unready = sum(pool.unready for pool in self._pools)
        self.shutdown.check_limits()  # Begin to drain at `--max-tasks` or `--max-memory`, before slots are refilled.
        self._link.send_now()

    def _exit_if_crashed(self, task: asyncio.Task[None]) -> None:
        """End the run if the tick has raised, or the worker would stay connected and idle."""
        if task.cancelled():
            return
        error = task.exception()
        if error is not None:
            self._crash(error)

    def _crash(self, error: BaseException) -> None:
        self._stopping.crash(error)
        self._link.exit()

    # -- Called by the connector and the link

    def _on_credentials(self, credentials: Credentials) -> None:
        self._publisher.use(credentials)
        for pool in self._pools:
            pool.credentials = credentials

    def _on_frame(self) -> None:
        self._inquiry_threads.start_taken()
        is_tick_resting = self._rest is not None
        if is_tick_resting and not self._is_idle():
            self.loop.call_soon(self.wake)  # This lets the link send its frames before the tick runs.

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

    # -- Called by the protocol

    def execute(self, attempt: Attempt) -> None:
        name, version = attempt.task["handler"], attempt.task["handler_version"]
        handler = self._handlers.get(name, version) or built_in_handler(name, version)
        if handler is None:
            message = f"this worker has no handler for {name}@{version}"
            self._inbox.end(attempt, Report("FAILED", code="HANDLER_MISSING", message=message))
        else:
            self._attempts.start(attempt, handler, self._contexts.create(attempt, handler))

    def cancel(self, attempt: Attempt, reason: str) -> None:
        self._attempts.cancel(attempt, reason)
