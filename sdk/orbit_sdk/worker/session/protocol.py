"""Implements the worker's side of `orbit.worker.v1`.

The worker passes in connection events (`connected`, `receive`, `disconnected`) and handler events (`report`,
`progress`, `step`), then calls `frames` to get the messages to send. The protocol calls the runtime through `Host`.

A lease does not depend on a connection. After a reconnect, the worker renews its leases, and resends each unanswered
`start` and `finish`, which are idempotent. It times a lease from when it sent the request, so a handler is cancelled
before another worker can get the task.
"""

import enum
from collections import deque

from orbit_sdk.contract import server_frames, worker_frames
from orbit_sdk.contract.limits import FRAME_BYTES_MAX
from orbit_sdk.encoding.jsoncodec import InvalidJson, Numbers
from orbit_sdk.encoding.wire import suggests_older_server
from orbit_sdk.states import Policy
from orbit_sdk.worker.handling.context import Progress
from orbit_sdk.worker.handling.logs import LogBuffer
from orbit_sdk.worker.outcomes import Report, lost
from orbit_sdk.worker.session.attempts import Attempt, Phase, StepReport
from orbit_sdk.worker.session.connection import HEARTBEAT_SECONDS, Connection, ConnectionState
from orbit_sdk.worker.session.handler_control import HandlerControl, Host
from orbit_sdk.worker.session.inquiries import Inquiries
from orbit_sdk.worker.session.item_replies import ItemReplies, Resumption
from orbit_sdk.worker.session.lease_clock import LeaseClock
from orbit_sdk.worker.session.messages import Profile, ProtocolViolation, Request, Requests, members_of, read_frame
from orbit_sdk.worker.session.offers import Offers, Reserve
from orbit_sdk.worker.session.outgoing import LateWork, Outgoing, Renewals, finish_after_progress
from orbit_sdk.worker.session.slots import Slots
from orbit_sdk.worker.session.step_pages import StepCache


class State(enum.Enum):
    """The state only moves forward, and a reconnect does not change it."""

    ACTIVE = "active"
    DRAINING = "draining"  # The worker takes no more tasks, and sends `drain`.
    DRAIN_ACKNOWLEDGED = "drain_acknowledged"  # The server has replied `draining`.
    DRAINED = "drained"  # The server has sent `drained`: the worker has no leases left.


class WorkerProtocol:
    def __init__(self, profile: Profile, host: Host, *, numbers: Numbers = Numbers.EXACT) -> None:
        self.profile = profile  # Announced in the next `hello`.
        self._host = host
        self._numbers = numbers

        self.state = State.ACTIVE
        self.paused = False
        self.session_id: str | None = None
        self.node_id = ""
        # Attempt IDs grow, so after a reconnect, this shows which of the server's offers never arrived.
        self._greatest_offered_id = ""

        self.connection = Connection()
        self.slots = Slots(profile.concurrency, profile.max_starts)
        self.leases = LeaseClock()
        self.step_cache = StepCache()
        self._requests = Requests()
        self._outgoing = Outgoing(self._requests)
        self._late = LateWork(are_results_accepted=profile.late_results)
        self.inquiries = Inquiries(self._requests, host.log_event)

        self._control = HandlerControl(host, self.slots, self._late, lambda: self.profile)
        self.offers = Offers(self.slots, self._outgoing, self.leases, self._control.run)
        self._renewals = Renewals(self.slots, self.leases, self._late, self._outgoing, self._requests)
        self._item_replies = ItemReplies(
            host, self._control, self.slots, self.leases, self.offers, self._outgoing, self._late, self.step_cache
        )

    @property
    def draining(self) -> bool:
        return self.state is not State.ACTIVE

    @property
    def idle(self) -> bool:
        """Whether the worker could leave without losing a result."""
        return self.slots.idle and self.inquiries.idle and not self._late.has_results

    @property
    def is_drained(self) -> bool:
        """Whether the worker has nothing left to tell the server.

        The state DRAINED does not prove that. The server also sends `drained` when the last lease expires, and the
        worker may then still have a result.
        """
        if self.state is not State.DRAINED or self.slots.unreported:
            return False
        # Only late results, and the renewals of handlers without a lease, can remain to be sent.
        has_use_for_connection = self._late.are_results_accepted or bool(self._late.running)
        return self.idle or not has_use_for_connection

    # -- Connecting and disconnecting

    def connected(self, now: float) -> str:
        capacity = max(1, self._capacity())  # `hello` needs at least 1. A `resize` to 0 follows if necessary.
        self.connection = Connection.opened(now, capacity)
        # A drained worker reconnects only for its late work.
        self.connection.follows_drain = self.state is State.DRAINED
        return self.profile.hello(capacity, self.session_id, may_start=not self.draining)

    def disconnected(self) -> None:
        self.connection = Connection()
        self._requests.clear()
        self.inquiries.disconnected()
        self.offers.reserve = None
        self.offers.release_started()

    # -- Sending

    def frames(self, now: float) -> list[str]:
        connection, outgoing = self.connection, self._outgoing
        if not connection.is_established:
            return []
        frames = self._renewals.lease_frames(now)
        frames += self._heartbeat_frames(now)
        if now < connection.retry_at:
            return frames
        if self._requests.has_room:
            self.offers.fill_slots(now)
        self.offers.review_reserve(now)
        frames += self._renewals.progress_frames(now)
        frames += outgoing.step_frames()
        frames += outgoing.log_frames(now, server_accepts_logs=connection.accepts_logs)
        frames += outgoing.finish_frames(now)
        frames += outgoing.release_frames()
        frames += outgoing.start_frames()
        frames += outgoing.fetch_frames()
        takes_work = connection.state is ConnectionState.OPEN and not self.draining and not self.paused
        frames += self.inquiries.frames(may_take=takes_work)
        frames += outgoing.drain_frames()
        frames += self._resize_frames()
        return frames

    def _heartbeat_frames(self, now: float) -> list[str]:
        if now < self.connection.next_heartbeat_at:
            return []
        self.connection.next_heartbeat_at = now + HEARTBEAT_SECONDS
        return [self._requests.frame(worker_frames.Heartbeat, sent_at=now)]

    def _resize_frames(self) -> list[str]:
        connection = self.connection
        reserve = 0 if self._wants_no_offers else self.offers.reserve_size
        capacity = self._capacity() + reserve
        is_announced = (capacity, reserve) == (connection.announced_capacity, connection.announced_reserve)
        if is_announced or not self._requests.has_room:
            return []
        connection.announced_capacity, connection.announced_reserve = capacity, reserve
        return [self._requests.frame(worker_frames.Resize, capacity, reserve)]

    @property
    def _wants_no_offers(self) -> bool:
        return self.paused or self.connection.follows_drain

    def _capacity(self) -> int:
        """Return the capacity without the reserve.

        A handler that has lost its lease still occupies a slot. The server does not count it, so it is subtracted here.
        """
        if self._wants_no_offers:
            return 0
        return max(0, self.profile.capacity - self.slots.running_without_lease)

    # -- Receiving offers and notifications

    def receive(self, text: str, now: float) -> None:
        self.connection.last_received_at = now
        message = read_frame(text)
        try:
            if isinstance(message, server_frames.Offer):
                self._on_offer(message, now)
            elif isinstance(message, server_frames.Reply):
                self._on_reply(message, now)
            else:
                self._on_notification(message, now)
        except InvalidJson as error:  # in a payload
            raise ProtocolViolation(f"invalid orbit.worker.v1 message: {error!r}") from error

    def _on_offer(self, message: server_frames.Offer, now: float) -> None:
        task = members_of(message.task, self._numbers)
        attempt = Attempt(message.attempt_id, message.fencing_token, task, offered_at=now)
        self._greatest_offered_id = max(self._greatest_offered_id, attempt.attempt_id)
        if self.offers.reserve is not None:
            # A task that counts against a limit would keep others waiting while it sat in the reserve.
            is_limited = "resource_key" in attempt.task or bool(message.limited)
            self.offers.reserve.task_offered(now, is_limited=is_limited)
        is_draining = self.draining or self.connection.state is ConnectionState.NODE_DRAINING
        if message.started is not None:
            self.leases.begin(attempt, now)
            attempt.lease_ends_at = self.leases.end_if_offered(attempt, message.started.lease_until)
            self._on_started_offer(attempt, now, may_wait=not is_draining and not self.paused)
        elif self.connection.follows_drain:
            # No `drain` is sent on this connection, so the server would not take the offer back by itself.
            self._outgoing.releases.append(attempt)
        elif not is_draining:  # During a drain, the server releases it.
            attempt.kept_steps = self.step_cache.get(message.task.task_id)
            self.slots.queue_offer(attempt)

    def _on_started_offer(self, attempt: Attempt, now: float, *, may_wait: bool) -> None:
        """Run, queue or release a started offer. It has a lease, so it takes a free slot even in a drain or a pause."""
        is_first_in_queue = self.slots.free > 0 and self.slots.next_offer() is None
        is_held = self.offers.is_held(attempt)  # A snooze has asked for a hold that the server has yet to apply.
        # Without a reserve, the server starts an offer only if the worker has announced a slot for it.
        runs_at_once = is_first_in_queue or self.offers.reserve is None
        if runs_at_once and not is_held:
            self.slots.add(attempt)
            self._control.run(attempt, now)
            return
        attempt.phase = Phase.STARTED_AHEAD
        self.slots.queue_offer(attempt)
        if is_held or not may_wait:
            self.offers.release([attempt])

    def _on_notification(self, message: server_frames.ServerMessage | str, now: float) -> None:
        match message:
            case server_frames.Probe():
                self.connection.next_heartbeat_at = now
            case server_frames.Cancel():
                self._on_cancel(message)
            case server_frames.Revoke():
                self._on_revoke(message)
            case server_frames.Welcome():
                self._on_welcome(message, now)
            case server_frames.NodeDrain():
                self._on_node_drain()
            case server_frames.Drained():
                self.state = State.DRAINED
            case server_frames.InquiriesDue():
                self.inquiries.are_due = True
            case server_frames.NodeError():
                self._on_error(message, now)
            case _:
                self._host.log_event("unknown_message", kind=message)  # A newer server sent it, and expects no reply.

    def _on_error(self, message: server_frames.NodeError, now: float) -> None:
        if message.re is not None:
            self._on_request_failed(self._requests.acknowledge(message, message.re), message, now)
        elif not self.connection.is_established and suggests_older_server(message.message):
            self.connection.is_server_too_old = True
        else:
            self._host.log_event("error", code=message.code, message=message.message)

    def _on_cancel(self, message: server_frames.Cancel) -> None:
        attempt = self.slots.get(message.attempt_id)
        if attempt is None:
            return
        attempt.has_timed_out |= message.reason == "ATTEMPT_TIMEOUT"
        if attempt.phase is Phase.RUNNING:
            self._host.cancel(attempt, message.reason)
        elif attempt.phase is Phase.STARTED_AHEAD:
            self.offers.release([attempt])
        elif attempt.phase is Phase.STARTING:
            attempt.pending_cancel_reason = message.reason

    def _on_revoke(self, message: server_frames.Revoke) -> None:
        attempt = self.slots.get(message.attempt_id)
        # If `start` was already sent, its reply says whether the start or the revocation committed first.
        if attempt is not None and attempt.phase is Phase.OFFERED:
            self.slots.remove(attempt)
            self._host.log_event("revoked", attempt_id=attempt.attempt_id, reason=message.reason)

    def _on_node_drain(self) -> None:
        # A server that starts to drain during the handshake sends `drain` again after `welcome`.
        if self.connection.is_established:
            self.connection.state = ConnectionState.NODE_DRAINING
        self.offers.release(self.slots.offers())
        self._host.log_event("node_drains", node=self.node_id, running=self.slots.running)

    def _on_welcome(self, message: server_frames.Welcome, now: float) -> None:
        self.leases.synchronize(message.server_time, self.connection.hello_sent_at)
        self.session_id = message.session_id
        self.node_id = message.node_id
        self.leases.lease_seconds = message.lease_ms / 1000
        self.slots.policy = Policy(message.namespace_policy)
        self._requests.frame_bytes_max = min(FRAME_BYTES_MAX, message.max_message_bytes)
        self.connection.accepts_logs = message.log_bytes_max is not None
        # Under STRICT, a reserve could delay a more urgent task.
        if self.profile.keeps_reserve and self.slots.policy is Policy.AGED:
            self.offers.reserve = Reserve(self.profile.concurrency)
        self.connection.state = ConnectionState.OPEN
        # `held` lists the attempts that the server has for this session. It is unrelated to a snooze's hold.
        server_attempts = {item.attempt_id: item for item in message.held}
        self._host.log_event(
            "connected",
            node=self.node_id,
            session=self.session_id,
            resumed=message.resumed,
            held=len(server_attempts),
        )
        if message.api_refusal is not None:
            self._host.log_event("api_refused", reason=message.api_refusal)
        resumption = Resumption(self._host, self.slots, self._outgoing, self._late, is_draining=self.draining)
        resumption.resume(server_attempts, self._greatest_offered_id, now)
        self._renewals.next_scan_at = now
        self._outgoing.is_drain_due = self.draining and not self.connection.follows_drain

    # -- Receiving replies

    def _on_reply(self, message: server_frames.Reply, now: float) -> None:
        request = self._requests.acknowledge(message, message.re)
        self.connection.consecutive_errors = 0
        if isinstance(message, server_frames.ItemsReply):
            self._item_replies.receive(request, message, now)
        elif isinstance(message, server_frames.Inquired):
            self.inquiries.on_inquired(message, self._numbers, now)
        elif isinstance(message, server_frames.Answered):
            self.inquiries.on_answered(request.subjects[0], message)
        elif isinstance(message, server_frames.HeartbeatAck):
            self.leases.synchronize(message.server_time, request.sent_at)
        elif isinstance(message, server_frames.Draining) and self.state is State.DRAINING:
            self.state = State.DRAIN_ACKNOWLEDGED

    def _on_request_failed(self, request: Request, message: server_frames.NodeError, now: float) -> None:
        """Back off, and arrange for the request's contents to be sent again."""
        self._host.log_event("error", code=message.code, message=message.message, about=request.kind)
        self.connection.back_off(now)
        if request.kind == "start":
            self._outgoing.starts.extend(request.subjects)
        elif request.kind == "fetch":
            self._outgoing.fetches.extend(request.subjects)
        elif request.kind == "release":
            self._outgoing.releases.extend(request.subjects)
        elif request.kind == "step":
            self._outgoing.steps.extend(report for report in request.subjects if self._is_worth_sending(report))
        elif request.kind == "finish":
            self._outgoing.finishes.extend(request.subjects)
        elif request.kind == "renew":
            for attempt in request.subjects:
                attempt.renew_at = self.connection.retry_at
                finish_after_progress(attempt, self._outgoing)
        elif request.kind == "drain":
            self._outgoing.is_drain_due = True
        elif request.kind == "resize":
            self.connection.announced_capacity = None
        elif request.kind in ("inquire", "answer"):
            self.inquiries.on_request_failed(request)

    # -- Timers

    def expire(self, now: float) -> None:
        """Cancel handlers whose lease has expired. Call it regularly, connected or not.

        Their renewals continue: if the server accepts one, no other worker gets the task.
        """
        self.inquiries.expire(now)
        self.step_cache.expire(now)
        self._control.cancel_expired(now)

    # -- Handler events

    def report(self, attempt: Attempt, report: Report | None) -> None:
        """Free the slot of a handler that has ended, and queue its outcome, as late work if the lease is lost.

        `report` is None if the handler has no outcome. Nothing is then sent, and the lease is left to expire. The
        exception is an attempt with `reports_its_end` whose lease is lost or has expired: the server waits to hear that
        its handler has ended.
        """
        self.slots.handler_ended(attempt)
        has_given_up_lease = attempt.lost or (attempt.expired and report is None)
        if attempt.reports_its_end and has_given_up_lease:
            self.slots.remove(attempt)
            self.report_late(attempt, report)
        elif report is None or (attempt.lost and report.outcome == "LOST"):
            self._late.running.discard(attempt)
            self._control.discard(attempt, "left_to_its_lease")
        elif attempt.lost:
            self.report_late(attempt, report)
        else:
            self._queue_finish(attempt, report)

    def _queue_finish(self, attempt: Attempt, report: Report) -> None:
        self.slots.result_queued(attempt)
        attempt.report = report
        if report.hold is not None:
            self.offers.hold_queue_of(attempt)
        # Progress that has not been sent goes first, and the `finish` follows it.
        if attempt.progress is None:
            self._outgoing.finishes.append(attempt)
        else:
            attempt.finish_awaits_progress = True
            self._outgoing.progress.append(attempt)

    def report_late(self, attempt: Attempt, report: Report | None) -> None:
        """Send a late result. Even without an outcome, the server may be waiting for the handler's end."""
        self._late.running.discard(attempt)
        has_outcome = report is not None and report.outcome in ("SUCCEEDED", "FAILED")
        if has_outcome or attempt.reports_its_end:
            attempt.report = report if has_outcome else lost("LEASE_LOST", "it ended after it had lost its lease")
            self._late.finishes.add(attempt)
            self._outgoing.finishes.append(attempt)
        # Only the reply shows whether the server has accepted it.
        is_logged_on_reply = self._late.are_results_accepted and attempt in self._late.finishes
        if not is_logged_on_reply:
            self._control.log_attempt("result_discarded", attempt)

    def abandon(self, attempt: Attempt) -> None:
        """Free the slot of a cancelled handler that does not stop. When it ends, call `report_late`, not `report`."""
        if not attempt.lost:
            self._control.lose_lease(attempt)
            attempt.renew_at = 0.0  # If renewals continue, send one at once, so that operators see that it runs.
        self.slots.handler_ended(attempt)

    def progress(self, attempt: Attempt, progress: Progress) -> None:
        if attempt.phase is Phase.REPORTING:  # A thread that outlives its handler must not delay the result.
            return
        attempt.progress = progress
        if not attempt.had_progress:  # The first is sent at once, and later progress periodically.
            attempt.had_progress = True
            self._outgoing.progress.append(attempt)

    def step(self, report: StepReport) -> None:
        attempt = report.attempt
        attempt.step_reports.append(report)
        if report.reconcile is not None:
            attempt.has_reconciled_step = True
        # Only a step with `once=True` reports BEGUN. Its result is worth sending even after the lease is lost.
        if report.event == "BEGUN":
            attempt.open_step = report.name
        elif report.event == "DONE" and report.name == attempt.open_step and self._late.are_results_accepted:
            self._late.steps.add(report)
        if attempt.expired or attempt.attempt_id not in self.slots:
            attempt.fail_pending_steps()  # Without a lease, the handler must not go on to its next step.
        if self._is_worth_sending(report):
            self._outgoing.steps.append(report)

    def _is_worth_sending(self, report: StepReport) -> bool:
        return report.is_pending or report in self._late.steps

    def write_log(self, attempt: Attempt, text: str) -> None:
        if not attempt.lost:
            attempt.log = attempt.log or LogBuffer()
            attempt.log.add(text)
            self._outgoing.logs[attempt.attempt_id] = attempt

    # -- Draining and pausing

    def drain(self) -> None:
        if self.state is State.ACTIVE:
            self.state = State.DRAINING
        self._outgoing.is_drain_due = True
        self.offers.drop_all()

    def messages_after_exit(self) -> list[str]:
        """Return the messages that report the running handlers as stopped.

        Only this process's end stops them, so another program sends the messages afterwards, on a new connection.
        `drain` comes first, so that the tasks' retries are not offered to it.
        """
        with_lease = [attempt for attempt in self.slots if attempt.phase is Phase.RUNNING]
        running = deque([*with_lease, *self._late.running])
        if not running:
            return []
        report = lost("DRAIN_EXPIRED", "the task was still running when its worker shut down")
        requests = Requests()
        messages = [self.profile.hello(1, self.session_id, may_start=False)]
        if with_lease:  # Otherwise the drain would end at once, and the server would close the connection.
            messages.append(requests.frame(worker_frames.Drain))

        def item_of(attempt: Attempt) -> worker_frames.FinishItem:
            return report.item(attempt.attempt_id, attempt.fencing_token)

        while running:
            messages.append(requests.batch(worker_frames.Finish, running, item_of))
        return messages

    def pause(self, paused: bool) -> None:
        self.paused = paused
        if paused:
            self.offers.drop_all()
