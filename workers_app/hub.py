"""Manages a server's worker connections, its dispatcher and its thread pools, with three timers:

- `_tick`: leases, deadlines and timeouts that have passed, and other servers' events;
- `_watch`: sessions that were taken over, invalid credentials, paused queues and due inquiries;
- `_scan`: room for urgent tasks, and work in the queues that no claim has tried lately.

An idle server is *quiet*: it ticks rarely, and PostgreSQL's notifications wake it. `pace` tracks that, and whether the
notifications can be relied on. An inquiry is *undeclared*, and is closed, if workers run its handler but none can
answer it.
"""

import asyncio
import contextlib
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

from django.conf import settings
from django.db import OperationalError

from tasks_app import ids
from tasks_app.databases.transactions import TRANSACTION_SECONDS_MAX
from tasks_app.domain.core.claims import index_bookmarks
from tasks_app.domain.core.submission import submission
from tasks_app.domain.core.submission.intake import Intake
from tasks_app.domain.inquiries import asking
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.instants import process_now_us
from tasks_app.runtime.hints import Hint, HintKind
from tasks_app.runtime.overload import Load, Use
from tasks_app.runtime.threads import BoundedPool, PoolSaturated
from workers_app import telemetry
from workers_app.background import Background, logging_errors
from workers_app.claiming.dispatcher import Admit, Dispatcher
from workers_app.claiming.rounds import Pacing
from workers_app.claiming.scheduler import ClaimScheduler, SchedulerLimits
from workers_app.connections.commit_queues import CommitQueues
from workers_app.connections.connection import Transport, WorkerConnection
from workers_app.connections.inquiry_messages import undeclared_subjects
from workers_app.connections.session import Session
from workers_app.database_clock import DatabaseClock
from workers_app.event_tail import EventTail, Interest
from workers_app.hint_relay import HintRelay
from workers_app.protocol.closing import CloseCode
from workers_app.protocol.server_messages import CancelReason, RevokeReason
from workers_app.sessions import SEEN_EVERY_SECONDS, Connected, WatchReport, watch
from workers_app.yields import Yields

TICK_SECONDS = 0.1
QUIET_TICK_SECONDS = 5.0
WATCH_SECONDS = 1.0
SHUTDOWN_WAIT_SECONDS = 2.0
CLAIM_WAITING_MAX = 16
WATCH_WAITING_MAX = 512  # room for a handshake on every connection at once, plus the periodic checks
TAKEN_OVER = "the session was resumed on another connection"


class WorkersHub:
    """To shut it down, call `begin_drain`, wait for `is_drained`, and call `stop`."""

    name = "workers"

    def __init__(self, *, node_id: str, relay: HintRelay, admit_claim: Admit, load: Load) -> None:
        configuration = settings.ORBIT
        self.node_id = node_id
        self.load = load
        self.is_draining = False
        self.clock = DatabaseClock()
        self.claim_pool = BoundedPool(
            "orbit-claim",
            threads=configuration.claim_pool,
            waiting_max=CLAIM_WAITING_MAX,
            billed_as=Use.RUNNING_TASKS,
            load=load,
        )
        # Handshakes, periodic checks and the event tail must not wait behind workers' requests.
        self.watch_pool = BoundedPool("orbit-watch", threads=2, waiting_max=WATCH_WAITING_MAX)
        limits = SchedulerLimits(
            claims_at_once=configuration.claim_pool,
            requests_max=configuration.claim_pending,
            claims_per_cycle=configuration.claims_per_cycle,
            tasks_per_claim_max=configuration.claim_batch,
            cycle_seconds=configuration.scan_cycle_ms / 1000,
            pacing=Pacing(configuration.claim_pacing),
        )
        self.dispatcher = Dispatcher(
            ClaimScheduler(limits),
            pool=self.claim_pool,
            admit=admit_claim,
            database_now_us=self.clock.now_us,
            running_attempts=self._running_by_application,
        )
        self.commit_queues = CommitQueues(
            threads=configuration.control_pool, combined_claim=self.dispatcher.combined_claim, load=load
        )
        self._yields = Yields(dispatcher=self.dispatcher, pool=self.claim_pool, load=load)
        self._relay = relay
        self.pace = relay.pace
        self._tick_timer = self.pace.timer()
        self._tail = EventTail(load)
        self._connections: dict[str, WorkerConnection] = {}
        self._by_namespace: defaultdict[str, dict[str, WorkerConnection]] = defaultdict(dict)
        self._by_session: dict[str, WorkerConnection] = {}
        self._timers: list[asyncio.Task[None]] = []
        self._background = Background()
        self._stop_accepting: Callable[[], None] = lambda: None
        self._watch_count = 0
        self._just_closed_inquiries = False  # After closing inquiries, the next check looks for more.
        for pool in (self.claim_pool, self.watch_pool, self.commit_queues.pool, self.commit_queues.renewal_pool):
            telemetry.register_pool(pool)

    async def start(self) -> None:
        self._relay.subscribe(self._on_local_hint)
        self._stop_accepting = submission.subscribe(partial(self._accept_in_cycle, asyncio.get_running_loop()))
        self._timers = [
            asyncio.create_task(self._keep_ticking()),
            asyncio.create_task(_every(WATCH_SECONDS, self._watch, "watch")),
            asyncio.create_task(_every(settings.ORBIT.scan_cycle_ms / 1000, self._scan, "scan")),
        ]

    def _accept_in_cycle(self, loop: asyncio.AbstractEventLoop, intake: Intake) -> None:
        """Runs in the thread that accepts tasks, outside a transaction."""
        # Only a queue that has run out of tasks can have a waiting worker.
        if self.is_draining or not any(self.dispatcher.has_run_out(queue_id) for queue_id, _ in intake.new_work):
            return
        cycle = asyncio.run_coroutine_threadsafe(self.commit_queues.accept(intake), loop)
        try:
            cycle.result(2 * TRANSACTION_SECONDS_MAX)
        except PoolSaturated as error:  # Nothing has run, so the tasks can get a transaction of their own.
            telemetry.failed("cycle with new tasks", error)
        except TimeoutError:  # The event loop has stopped. The caller must not take the tasks for refused.
            raise OperationalError("the cycle with new tasks has not ended") from None

    def begin_drain(self) -> None:
        self.is_draining = True
        self.dispatcher.shut_down()
        for session in self._sessions():
            session.drain_for_shutdown()

    @property
    def is_drained(self) -> bool:
        if self.dispatcher.claims_running:
            return False
        return all(connection.is_idle for connection in self._connections.values())

    @property
    def connection_count(self) -> int:
        return len(self._connections)

    @property
    def attempts_running(self) -> int:
        return sum(session.owned.running for session in self._sessions())

    async def stop(self) -> None:
        self.begin_drain()
        self._stop_accepting()
        for connection in list(self._connections.values()):
            connection.end(CloseCode.NODE_RESTARTS, "the node is restarting")
        # Wait for the sockets to close, which releases their unstarted attempts.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SHUTDOWN_WAIT_SECONDS):
                while self._connections:  # noqa: ASYNC110 - once in the life of a server
                    await asyncio.sleep(TICK_SECONDS / 4)
        for task in self._timers:
            task.cancel()
        self.commit_queues.close(wait_seconds=0.5)
        self.claim_pool.close(wait_seconds=0.5)
        self.watch_pool.close(wait_seconds=0.1)

    def make_room_for(self, application_id: str) -> bool:
        """Returns whether the application may open another connection. On a full server, this may close a connection of
        the application that has the most.
        """
        connections = [connection for connection in self._connections.values() if not connection.has_started_closing]
        if len(connections) < settings.ORBIT.max_connections:
            return True
        counts = Counter(connection.principal.application_id for connection in connections)
        largest = max(counts, key=counts.__getitem__)
        if counts[application_id] + 1 >= counts[largest]:  # Taking a connection would not even out the counts.
            return False
        of_largest = [connection for connection in connections if connection.principal.application_id == largest]
        least_busy = min(reversed(of_largest), key=_attempt_count)
        least_busy.end(
            CloseCode.NODE_FULL,
            "the node is full and needs this connection slot for another application; try another node",
        )
        return True

    def connect(self, *, principal: Principal, address: str, transport: Transport) -> WorkerConnection:
        connection = WorkerConnection(
            connection_id=ids.new_id(process_now_us()),
            principal=principal,
            address=address,
            transport=transport,
            node=self,
        )
        self._connections[connection.connection_id] = connection
        self._by_namespace[principal.namespace_id][connection.connection_id] = connection
        telemetry.CONNECTIONS.set(len(self._connections))
        # Events are not read while there is no connection, so poll for a while to catch up.
        self.pace.expect_events()
        return connection

    def take_over(self, session_id: str, connection: WorkerConnection) -> None:
        """Makes `connection` the session's connection, and closes the previous one."""
        previous = self._by_session.get(session_id)
        if previous is not None:
            previous.end(CloseCode.TAKEN_OVER, TAKEN_OVER)
        self._by_session[session_id] = connection

    def forget(self, connection: WorkerConnection) -> None:
        del self._connections[connection.connection_id]
        in_namespace = self._by_namespace[connection.principal.namespace_id]
        del in_namespace[connection.connection_id]
        if not in_namespace:
            del self._by_namespace[connection.principal.namespace_id]
        if connection.session is not None and self._by_session.get(connection.session.session_id) is connection:
            del self._by_session[connection.session.session_id]
        telemetry.CONNECTIONS.set(len(self._connections))
        self.pace.note_activity()

    def _sessions(self) -> list[Session]:
        return _sessions_of(self._connections.values())

    def _in_namespace(self, namespace_id: str) -> list[Session]:
        return _sessions_of(self._by_namespace.get(namespace_id, {}).values())

    def _running_by_application(self) -> Counter[str]:
        running: Counter[str] = Counter()
        for session in self._sessions():
            running[session.offers.claimant.application_id] += session.owned.running
        return running

    def _on_local_hint(self, hint: Hint) -> None:
        self._tail.record_local(hint)
        if hint.kind is HintKind.CAME_DUE:
            # Another server may have expired the task's lease. Ticking first marks its worker as silent, so that it
            # does not get the task again.
            for session in self._sessions():
                if session.offers.claimant.application_id == hint.application_id:
                    session.tick(self.clock.now_us())
        self._handle_hint(hint)

    def _handle_hint(self, hint: Hint) -> None:
        if hint.kind is HintKind.CANCEL_REQUESTED:
            for session, attempt_id in self._owners(hint):
                session.send_cancel(attempt_id, CancelReason.REQUESTED)
        elif hint.kind is HintKind.ATTEMPT_REVOKED:
            for session, attempt_id in self._owners(hint):
                session.on_attempt_revoked(attempt_id, RevokeReason(hint.detail))
        elif hint.kind is HintKind.CREDENTIAL_CHANGED:
            self._background.spawn(self._watch(), "watch")
        else:
            self.dispatcher.hint(hint)
            if hint.kind is HintKind.WORK_ADDED:
                self._yields.work_added(hint, self._in_namespace(hint.namespace_id))
            # The change may be a pause, and withheld tasks are already past the claim's check for one.
            elif hint.kind is HintKind.LIMITS_CHANGED:
                for session in self._in_namespace(hint.namespace_id):
                    session.offers.withdraw_withheld(hint.queue_id)

    def _owners(self, hint: Hint) -> list[tuple[Session, str]]:
        """Returns the sessions that own the hint's attempt, with its id. Another server's event names only the task."""
        if hint.session_id:
            connection = self._by_session.get(hint.session_id)
            candidates = [] if connection is None else _sessions_of([connection])
        else:
            candidates = self._in_namespace(hint.namespace_id)
        owners = []
        for session in candidates:
            attempt = session.owned.get(hint.attempt_id) or session.owned.of_task(hint.task_id)
            # A hint that names an attempt must not affect another attempt of the same task.
            if attempt is not None and (hint.attempt_id in ("", attempt.attempt_id)):
                owners.append((session, attempt.attempt_id))
        return owners

    async def _keep_ticking(self) -> None:
        while True:
            if self._tail.is_busy and self._connections and not self.dispatcher.awaits_work:
                await asyncio.sleep(TICK_SECONDS)  # With many events, notifications must not cause extra reads.
            else:
                quiet_seconds = QUIET_TICK_SECONDS if self._may_pause() else None
                await self._tick_timer.wait(TICK_SECONDS, quiet_seconds=quiet_seconds)
            await logging_errors(self._tick(), "tick")

    def _may_pause(self) -> bool:
        """Whether the server may tick rarely. It must not while a worker owns a task, whose lease has to be watched."""
        return self.pace.is_quiet and not any(len(session.owned) for session in self._sessions())

    async def _tick(self) -> None:
        self.dispatcher.measure()
        now_us = self.clock.now_us()
        running = reserved = 0
        for session in self._sessions():
            session.tick(now_us)
            running += session.owned.running
            reserved += len(session.owned) - session.owned.running
        telemetry.RUNNING.labels(state="running").set(running)
        telemetry.RUNNING.labels(state="reserved").set(reserved)
        if running or reserved:
            # Keep ticking for a while, so that the gauges are reset after the last attempt ends.
            self.pace.note_activity()
        if self._connections and self._take_poll():
            await self._follow_events(now_us)

    def _take_poll(self) -> bool:
        """Returns whether to read the event tail now. Call it once per tick, because it uses up a notification.

        A busy tail is read at every tick. If other servers keep claiming the tasks first (`races`), that gains little,
        so some ticks are skipped, unless a client's long poll is waiting.
        """
        is_requested = self.pace.take_read()
        if not self._tail.is_busy:
            return is_requested
        has_long_poll = any(self._relay.polled_ids(kind) for kind in ("task", "events"))
        return has_long_poll or self.dispatcher.races.take_poll()

    async def _follow_events(self, now_us: int) -> None:
        skipped_queues: set[str] = set()
        interest = None
        if self._tail.is_busy:
            skipped_queues = self._queues_to_skip()
            interest = self._interest(skipped_queues)
        events = await self.watch_pool.run(lambda: self._tail.read(now_us, interest))
        hints = self._tail.to_hints(events)
        if hints:
            self.pace.note_events()
        for hint in hints:
            # Tell the other subscribers, such as long polls. `_on_local_hint` would record it as a local commit.
            self._relay.dispatch(hint, exclude=self._on_local_hint)
            self._handle_hint(hint)
        if skipped_queues:
            # An unread event may have added a task just as the backlog ended.
            self.dispatcher.work_found(skipped_queues)

    def _queues_to_skip(self) -> set[str]:
        """Returns the queues whose new tasks need no hint, because they have a backlog."""
        if index_bookmarks.current() is not None:
            # On PostgreSQL, claims may be starting their index scans at *bookmarks*. They would miss a new task before
            # a bookmark, unless its hint moves that back.
            return set()
        skipped = self.dispatcher.backlogged_queues()
        for session in self._sessions():
            if session.offers.reservations_that_could_yield():  # A new urgent task would replace one of them.
                skipped.difference_update(session.offers.claimant.queue_ids)
        return skipped

    def _interest(self, skipped_queues: set[str]) -> Interest:
        return self.dispatcher.interest(skipped_queues=skipped_queues)._replace(
            owned_tasks=[attempt.task_id for session in self._sessions() for attempt in session.owned],
            polled_tasks=self._relay.polled_ids("task"),
            polled_namespaces=self._relay.polled_ids("events"),
        )

    async def _scan(self) -> None:
        self._yields.scan(self._sessions())
        await self.dispatcher.scan_unpolled_queues()

    async def _watch(self) -> None:
        connected = [
            Connected(connection.connection_id, connection.principal.credential_id, connection.session.offers.claimant)
            for connection in self._connections.values()
            if connection.session is not None and not connection.is_disconnected
        ]
        if not connected:
            return
        report = await self._check_sessions(connected)
        self.clock.sync(report.now_us)
        self._catch_up_on_events(report.newest_event_id)
        for connection in list(self._connections.values()):
            await _apply_report(connection, report)
        await self._close_undeclared_inquiries(report)

    async def _check_sessions(self, connected: list[Connected]) -> WatchReport:
        sessions = self._sessions()
        queues = {attempt.queue_id for session in sessions for attempt in session.owned if not attempt.is_running}
        self._watch_count += 1
        # Every few checks also write the sessions' heartbeats. A check runs once a second, so the count measures
        # seconds.
        mark_seen = self._watch_count % SEEN_EVERY_SECONDS == 0
        # Due inquiries are read on every check if a worker can answer them. Otherwise they can only be closed, which is
        # not urgent.
        looks_for_inquiries = (
            mark_seen or self._just_closed_inquiries or any(session.inquiries.is_enabled for session in sessions)
        )
        return await self.watch_pool.run(
            lambda: watch(connected, reserved_queues=queues, mark_seen=mark_seen, inquiries=looks_for_inquiries)
        )

    def _catch_up_on_events(self, newest_event_id: str) -> None:
        """Ends a quiet tick's long wait if notifications are unreliable, or if there is an unread event."""
        if self.pace.must_poll:
            # The listener for notifications may have frozen, in which case it would never wake the tick.
            self._tick_timer.resume()
        elif not self._tail.has_read(newest_event_id):
            self.pace.request_read()
            self._tick_timer.hurry()

    async def _close_undeclared_inquiries(self, report: WatchReport) -> None:
        subjects = undeclared_subjects(report.due_inquiries, [session.inquiries for session in self._sessions()])
        self._just_closed_inquiries = bool(subjects)
        if subjects:
            await self.watch_pool.run(lambda: asking.close_undeclared(subjects))


async def _apply_report(connection: WorkerConnection, report: WatchReport) -> None:
    if connection.session is None:
        return
    connection.session.announce_inquiries(report.due_inquiries)
    if connection.connection_id in report.taken_over:
        connection.end(CloseCode.TAKEN_OVER, TAKEN_OVER)
    elif connection.connection_id in report.unauthorised:
        connection.end(CloseCode.CREDENTIAL, "the credential was revoked, has expired or has lost permissions")
    elif connection.connection_id in report.drain_requested:
        connection.session.drains.for_operator()
    elif report.paused_queues:
        await connection.session.offers.revoke_paused(report.paused_queues)


def _attempt_count(connection: WorkerConnection) -> int:
    return 0 if connection.session is None else len(connection.session.owned)


def _sessions_of(connections: Iterable[WorkerConnection]) -> list[Session]:
    return [connection.session for connection in connections if connection.session is not None]


async def _every(seconds: float, work: Callable[[], Awaitable[None]], name: str) -> None:
    while True:
        await asyncio.sleep(seconds)
        await logging_errors(work(), name)
