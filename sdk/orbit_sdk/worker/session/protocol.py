"""Implements the worker's side of `orbit.worker.v1` as a state machine without I/O or a clock.

The runtime feeds it what happens on the connection (`connected`, `receive`, `disconnected`) and in the handlers
(`report`, `progress`, `step`), then asks `frames` what to send. The protocol acts on the runtime through `Host`.

- Only STARTED is a right to run. Repeating a `start` or a `finish` is safe, so both are sent again after a lost
  connection. A worker with a slot for every offer lets the server start retryable work with the offer.
- A running attempt belongs to its lease, not to its connection: it is renewed and finished over any connection.
- After a LOST the attempt is cancelled and its result is discarded.
- The worker times each lease itself, from when its `start` or `renew` was sent, so that it stops a handler before
  another worker gets the task. What that handler still reports is sent, and the server decides.
"""

import heapq
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Protocol, TypeVar

from orbit_sdk.encoding.jsoncodec import InvalidJson, Numbers, decode
from orbit_sdk.limits import FRAME_BYTES_MAX, MESSAGE_ITEMS_MAX
from orbit_sdk.states import Policy
from orbit_sdk.worker.handling.context import Progress
from orbit_sdk.worker.handling.logs import Unsent
from orbit_sdk.worker.outcomes import Fail, Report
from orbit_sdk.worker.session.attempts import Attempt, Phase, StepReport
from orbit_sdk.worker.session.lease_clock import LeaseClock
from orbit_sdk.worker.session.messages import (
    Messages,
    Profile,
    ProtocolViolation,
    Sent,
    finish_item,
    log_item,
    renewal_item,
)

T = TypeVar("T")

HEARTBEAT_SECONDS = 10.0
LOG_SECONDS = 1.0
LOGS_PER_FRAME = 2  # escaped, the largest of them fit
SILENCE_SECONDS_MAX = 20.0  # less than a lease, so that another connection can still renew what runs
REPEAT_SECONDS_MIN, REPEAT_SECONDS_MAX = 0.2, 5.0  # before a message that the server could not take is sent again


class Host(Protocol):
    """The runtime, as the protocol sees it. These methods must not call back into the protocol."""

    def execute(self, attempt: Attempt) -> None: ...
    def cancel(self, attempt: Attempt, reason: str) -> None: ...
    def note(self, event: str, **fields: Any) -> None: ...


class WorkerProtocol:
    """One worker's session, over as many connections as it takes."""

    def __init__(self, profile: Profile, host: Host, *, numbers: Numbers = Numbers.EXACT) -> None:
        self._profile = profile
        self._host = host
        self._numbers = numbers
        self.session_id: str | None = None
        self.node_id = ""
        self.leases = LeaseClock()
        self.policy = Policy.AGED
        self.welcomed = False
        self.draining = False
        self.drain_acknowledged = False
        self.drained = False
        self.node_drains = False
        self.paused = False
        self.running = 0  # handlers, also those that lost their lease: each occupies a slot
        self._messages = Messages()
        self._hello_at = 0.0
        self._is_old_server = False  # it refused the newer members of `hello`
        self._heard_at = 0.0
        self._heartbeat_at = 0.0
        self._capacity_sent: int | None = None
        self._failures = 0
        self._held_back_until = 0.0
        self._attempts: dict[str, Attempt] = {}
        self._offered: list[tuple[int, int, Attempt]] = []  # a heap: most urgent first, then in the order of offers
        self._offers = 0
        self._starting = 0
        self._running_without_lease = 0
        self._to_start_again: deque[Attempt] = deque()  # `start` was sent and not answered
        self._to_record: deque[StepReport] = deque()
        self._to_finish: deque[Attempt] = deque()
        self._to_release: deque[str] = deque()
        self._with_progress: list[Attempt] = []  # to be renewed at once
        self._is_drain_due = False
        self._with_log: dict[str, Attempt] = {}
        self._sends_logs = False
        self._log_at = 0.0  # when lines are sent next
        self._renewal_scan_at = 0.0

    @property
    def unreported(self) -> list[Attempt]:
        """Attempts whose end the server does not know yet."""
        return [attempt for attempt in self._attempts.values() if attempt.phase in (Phase.RUNNING, Phase.REPORTING)]

    @property
    def idle(self) -> bool:
        return self.running == 0 and all(attempt.phase is Phase.OFFERED for attempt in self._attempts.values())

    def is_silent(self, now: float) -> bool:
        """Whether the server has been silent for so long that the connection is as good as dead."""
        return now - self._heard_at > SILENCE_SECONDS_MAX

    # -- Connections

    def connected(self, now: float) -> str:
        """A connection is open: the `hello` to send on it."""
        self._heard_at = now
        self._heartbeat_at = now + HEARTBEAT_SECONDS
        self._capacity_sent = max(1, self._capacity_wanted())
        self._hello_at = now
        return self._profile.hello(self._capacity_sent, self.session_id, for_old_server=self._is_old_server)

    def hello_refused(self) -> bool:
        """The server answered `hello` with a protocol error. True the first time: try again without newer members."""
        was_old, self._is_old_server = self._is_old_server, True
        return not was_old

    def disconnected(self) -> None:
        """The connection is gone. Reservations are not trusted any more; started attempts keep their leases."""
        self.welcomed = False
        self.node_drains = False
        self._messages.forget()
        self._to_release.clear()

    # -- From the server

    def receive(self, text: str, now: float) -> None:
        """Handle one frame. Raises ProtocolViolation."""
        self._heard_at = now
        try:
            message = decode(text, numbers=self._numbers)
            kind = message["type"]
            if kind == "offer":
                self._on_offer(message, now)
            elif "re" in message:
                self._on_answer(kind, message, now)
            else:
                self._on_notification(kind, message, now)
        except (InvalidJson, KeyError, TypeError, AttributeError) as error:
            raise ProtocolViolation(f"not a message of orbit.worker.v1: {error!r}") from error

    def _on_offer(self, message: Mapping[str, Any], now: float) -> None:
        attempt = Attempt(message["attempt_id"], message["fencing_token"], message["task"])
        if "started" in message:  # it holds a lease already, so it runs even if the worker drains
            self._attempts[attempt.attempt_id] = attempt
            self.leases.begin(attempt, now)
            attempt.lease_ends_at = self.leases.end_if_offered(attempt, message["started"]["lease_until"])
            self._run(attempt, now)
        elif not self.draining and not self.node_drains:  # else the server takes it back by itself
            self._attempts[attempt.attempt_id] = attempt
            self._offers += 1
            urgency = attempt.task.get("priority", 0) if self.policy is Policy.STRICT else 0
            heapq.heappush(self._offered, (-urgency, self._offers, attempt))

    def _on_notification(self, kind: str, message: Mapping[str, Any], now: float) -> None:
        if kind == "cancel":
            attempt = self._attempts.get(message["attempt_id"])
            if attempt is not None and attempt.phase is Phase.RUNNING:
                self._host.cancel(attempt, str(message["reason"]))
            elif attempt is not None and attempt.phase is Phase.STARTING:
                attempt.stop_at_start = str(message["reason"])  # it overtook the answer to `start`
        elif kind == "revoke":
            attempt = self._attempts.get(message["attempt_id"])
            # A start that is on its way is answered by itself: it wins or loses by the row's transaction.
            if attempt is not None and attempt.phase is Phase.OFFERED:
                del self._attempts[attempt.attempt_id]
                self._host.note("revoked", attempt_id=attempt.attempt_id, reason=message["reason"])
        elif kind == "welcome":
            self._on_welcome(message, now)
        elif kind == "drain":
            self.node_drains = True
            self._to_release.extend(attempt.holding for attempt in self._drop_offers())
            self._host.note("node_drains", node=self.node_id, running=self.running)
        elif kind == "drained":
            self.drained = True
        elif kind == "error":
            self._host.note("error", code=message["code"], message=message["message"])
        else:
            self._host.note("unknown_message", kind=kind)  # from a newer server, which expects no answer

    def _on_welcome(self, message: Mapping[str, Any], now: float) -> None:
        self.leases.read(message, self._hello_at)
        self.session_id = str(message["session_id"])
        self.node_id = str(message["node_id"])
        self.leases.lease_seconds = message["lease_ms"] / 1000
        self.policy = Policy(message["namespace_policy"])
        self._sends_logs = "log_bytes_max" in message
        self._messages.frame_bytes_max = min(FRAME_BYTES_MAX, int(message["max_message_bytes"]))
        self.welcomed = True
        self._failures, self._held_back_until = 0, 0.0
        held = {item["attempt_id"]: item for item in message["held"]}
        self._host.note(
            "connected", node=self.node_id, session=self.session_id, resumed=message["resumed"], held=len(held)
        )
        self._reconcile(held, now)
        self._renewal_scan_at = now
        self._is_drain_due = self.draining

    def _reconcile(self, held: Mapping[str, Mapping[str, Any]], now: float) -> None:
        """Compare the worker's attempts with those that the session holds, and queue what must be sent again."""
        self._to_start_again.clear()
        self._to_record.clear()
        self._to_finish.clear()
        for attempt in list(self._attempts.values()):
            if attempt.phase is Phase.OFFERED:
                if attempt.attempt_id not in held or self.draining:
                    del self._attempts[attempt.attempt_id]
            elif attempt.phase is Phase.STARTING:
                self._to_start_again.append(attempt)
            else:
                attempt.renew_at = now
                self._to_record.extend(attempt.step_reports)
                if attempt.phase is Phase.REPORTING:
                    self._to_finish.append(attempt)
        for attempt_id, item in held.items():
            if attempt_id in self._attempts:
                continue
            if item["state"] == "RESERVED":
                self._to_release.append(Attempt(attempt_id, item["fencing_token"], {}).holding)
            else:
                # Started in this session, but not known here. It is left to its lease, since it may still be running.
                self._host.note("left_to_its_lease", attempt_id=attempt_id, task_id=item["task_id"])

    # -- Answers

    def _on_answer(self, kind: str, message: Mapping[str, Any], now: float) -> None:
        sent = self._messages.answered(kind, message["re"])
        if kind == "error":
            self._on_failed(sent, message, now)
            return
        self._failures = 0
        if kind in _READERS:
            items, read = message["items"], _READERS[kind]
            if len(items) != len(sent.attempts):
                raise ProtocolViolation(f"{len(items)} items answer {len(sent.attempts)}")
            for attempt, item in zip(sent.attempts, items, strict=True):
                if item["attempt_id"] != attempt.attempt_id:
                    raise ProtocolViolation(f"{item['attempt_id']} is answered instead of {attempt.attempt_id}")
                read(self, attempt, item, sent.at, now)
        elif kind == "heartbeat_ack":
            self.leases.read(message, sent.at)
        elif kind == "draining":
            self.drain_acknowledged = True

    def _on_failed(self, sent: Sent, message: Mapping[str, Any], now: float) -> None:
        """The server could not take the message but keeps the connection: repeat it after a back-off."""
        self._host.note("error", code=message["code"], message=message["message"], about=sent.kind)
        self._failures += 1
        self._held_back_until = now + min(REPEAT_SECONDS_MAX, REPEAT_SECONDS_MIN * 2.0 ** (self._failures - 1))
        if sent.kind == "start":
            self._to_start_again.extend(sent.attempts)
        elif sent.kind == "step":
            self._to_record.extend(report for report in sent.attempts if report in report.attempt.step_reports)
        elif sent.kind == "finish":
            self._to_finish.extend(sent.attempts)
        elif sent.kind == "renew":
            for attempt in sent.attempts:
                attempt.renew_at = self._held_back_until
        elif sent.kind == "drain":
            self._is_drain_due = True
        elif sent.kind == "resize":
            self._capacity_sent = None

    def _on_started(self, attempt: Attempt, item: Mapping[str, Any], sent_at: float, now: float) -> None:
        self._starting -= 1
        if item["status"] == "STARTED":
            attempt.steps = item.get("steps", ())
            self._run(attempt, now)
        else:
            del self._attempts[attempt.attempt_id]
            self._host.note("not_started", attempt_id=attempt.attempt_id, code=item["code"])

    def _run(self, attempt: Attempt, now: float) -> None:
        if now >= attempt.lease_ends_at:
            # This process was frozen or suspended meanwhile: another worker may be running the task by now.
            self._forget(attempt, "left_to_its_lease")
            return
        attempt.phase = Phase.RUNNING
        attempt.began_at = now
        self.running += 1
        self._host.execute(attempt)
        if attempt.stop_at_start is not None:
            self._host.cancel(attempt, attempt.stop_at_start)

    def _on_renewed(self, attempt: Attempt, item: Mapping[str, Any], sent_at: float, now: float) -> None:
        if item["status"] == "RENEWED":
            attempt.lease_ends_at = max(attempt.lease_ends_at, self.leases.end_if_asked_at(attempt, sent_at))
            if item.get("message"):
                self._host.note("progress_refused", attempt_id=attempt.attempt_id, message=item["message"])
            if item["cancel_requested"] and attempt.phase is Phase.RUNNING:
                self._host.cancel(attempt, "REQUESTED")
        elif attempt.phase is Phase.RUNNING and attempt.attempt_id in self._attempts:
            self._lose(attempt)
        # A LOST for an attempt that is being reported says nothing: the answer to its `finish` decides.

    def _on_stepped(self, report: StepReport, item: Mapping[str, Any], sent_at: float, now: float) -> None:
        attempt = report.attempt
        if report not in attempt.step_reports:
            return  # given up
        if item["status"] in ("RECORDED", "ALREADY"):
            attempt.step_reports.remove(report)
            report.answer.set_result(None)
        elif item["status"] == "INVALID":
            attempt.step_reports.remove(report)
            report.answer.set_exception(Fail(item["code"], item["message"]))
        else:
            if attempt.attempt_id in self._attempts:
                self._lose(attempt)
            attempt.give_up_steps()

    def expire(self, now: float) -> None:
        """Cancel handlers whose lease has expired by the worker's clock. Call it regularly, connected or not.

        They are still renewed while they run: if the server still holds the lease, no other worker gets the task.
        """
        for attempt in self._attempts.values():
            if attempt.phase is Phase.RUNNING and now >= attempt.lease_ends_at and not attempt.expired:
                attempt.expired = True
                self._stop_without_lease(attempt)

    def _lose(self, attempt: Attempt) -> None:
        attempt.lost = True
        self._running_without_lease += 1
        self._attempts.pop(attempt.attempt_id, None)
        if not attempt.expired:
            self._stop_without_lease(attempt)

    def _stop_without_lease(self, attempt: Attempt) -> None:
        self._note("lease_lost", attempt)
        attempt.give_up_steps()
        self._host.cancel(attempt, "LEASE_LOST")

    def _on_finished(self, attempt: Attempt, item: Mapping[str, Any], sent_at: float, now: float) -> None:
        status = item["status"]
        if status in ("COMMITTED", "ALREADY"):
            self._attempts.pop(attempt.attempt_id, None)
            self._note_end(attempt, str(item["state"]), now)
        elif status == "LOST":
            self._forget(attempt, "result_discarded")
        elif attempt.report_refused or (attempt.expired and attempt.report == Report("CANCELED")):
            # After a second refusal nothing is left to report. A handler that stopped for a lease which the server
            # still held was not cancelled by anybody, and has not failed either.
            self._forget(attempt, "left_to_its_lease")
        else:
            self._host.note("report_refused", attempt_id=attempt.attempt_id, code=item["code"], message=item["message"])
            attempt.report_refused = True
            message = f"the report was refused: {item['code']}: {item['message']}"[:4096]
            attempt.report = Report("FAILED", code="REPORT_REFUSED", message=message, retryable=False)
            self._to_finish.append(attempt)

    def _note_end(self, attempt: Attempt, state: str, now: float) -> None:
        """`state` is the task's: after a failure, SCHEDULED or READY means a retry."""
        fields = {
            "handler": attempt.task["handler"],
            "task_id": attempt.task["task_id"],
            "state": state,
            "seconds": f"{now - attempt.began_at:.3f}",
        }
        if attempt.report is None or attempt.report.outcome != "FAILED":
            self._host.note("task_ended", **fields)
        else:
            self._host.note("task_failed", **fields, code=attempt.report.code, message=attempt.report.message)

    def _forget(self, attempt: Attempt, event: str) -> None:
        self._attempts.pop(attempt.attempt_id, None)
        self._note(event, attempt)

    def _note(self, event: str, attempt: Attempt) -> None:
        self._host.note(event, attempt_id=attempt.attempt_id, task_id=attempt.task.get("task_id"))

    # -- From the handlers

    def report(self, attempt: Attempt, report: Report | None) -> None:
        """The handler ended. None: its process died, so nothing is reported or renewed, and the lease decides."""
        self.running -= 1
        if attempt.lost:
            self._running_without_lease -= 1
        if report is None:
            self._forget(attempt, "left_to_its_lease")
        elif attempt.lost:
            self._note("result_discarded", attempt)
        else:
            attempt.phase = Phase.REPORTING
            attempt.report = report
            self._to_finish.append(attempt)

    def abandon(self, attempt: Attempt) -> None:
        """Free the slot of a handler that does not stop although its attempt is over. Do not report it later."""
        if not attempt.lost:
            self._lose(attempt)
        self.running -= 1
        self._running_without_lease -= 1

    def progress(self, attempt: Attempt, progress: Progress) -> None:
        """The newest progress is sent with the next renewal; at once if the last renewal carried none."""
        attempt.progress = progress
        if attempt.progress_renews:
            attempt.progress_renews = False
            self._with_progress.append(attempt)

    def step(self, report: StepReport) -> None:
        """The handler waits until this is committed."""
        attempt = report.attempt
        attempt.step_reports.append(report)
        if attempt.expired or attempt.attempt_id not in self._attempts:
            attempt.give_up_steps()
        else:
            self._to_record.append(report)

    def write_log(self, attempt: Attempt, text: str) -> None:
        """Log lines of a handler are sent once a second, and before its report."""
        if not attempt.lost:
            attempt.log = attempt.log or Unsent()
            attempt.log.add(text)
            self._with_log[attempt.attempt_id] = attempt

    # -- From the owner

    def drain(self) -> None:
        """Take no more offers and drop the reservations; `drained` becomes true once the last attempt ended."""
        self.draining = self._is_drain_due = True
        self._drop_offers()

    def pause(self, paused: bool) -> None:
        """Take no new work (capacity 0), or take it again."""
        self.paused = paused
        if paused:
            self._drop_offers()

    def _drop_offers(self) -> list[Attempt]:
        dropped = [attempt for _, _, attempt in self._offered if self._attempts.get(attempt.attempt_id) is attempt]
        for attempt in dropped:
            del self._attempts[attempt.attempt_id]
        self._offered.clear()
        return dropped

    def _capacity_wanted(self) -> int:
        """A handler that runs on without its lease occupies a slot that the server believes to be free."""
        return 0 if self.paused else max(0, self._profile.capacity - self._running_without_lease)

    # -- What to send now

    def frames(self, now: float) -> list[str]:
        """The messages that are due, with up to 64 items each, and no more in flight than the server takes."""
        if not self.welcomed:
            return []
        frames: list[str] = []
        self._renewals(frames, now)
        if now >= self._heartbeat_at:
            self._heartbeat_at = now + HEARTBEAT_SECONDS
            frames.append(self._messages.message("heartbeat", at=now))
        if now < self._held_back_until:
            return frames
        while self._to_record and self._messages.has_room:
            frames.append(self._messages.full_message("step", self._to_record, lambda report: report.item))
        self._logs(frames, now)
        while self._to_finish and self._messages.has_room:
            frames.append(self._messages.full_message("finish", self._to_finish, finish_item))
        while self._to_release and self._messages.has_room:
            frames.append(self._messages.message("release", (), _take(self._to_release)))
        self._starts(frames, now)
        if self._is_drain_due and self._messages.has_room:
            self._is_drain_due = False
            frames.append(self._messages.message("drain"))
        if (capacity := self._capacity_wanted()) != self._capacity_sent and self._messages.has_room:
            self._capacity_sent = capacity
            frames.append(self._messages.resize(capacity))
        return frames

    def _logs(self, frames: list[str], now: float) -> None:
        """The log lines of attempts that are about to be reported, and once a second those of the others."""
        if now >= self._log_at:
            self._log_at = now + LOG_SECONDS
            due = list(self._with_log.values())
        elif self._with_log:
            due = [attempt for attempt in self._to_finish if attempt.attempt_id in self._with_log]
        else:
            return
        for start in range(0, len(due), LOGS_PER_FRAME):
            items = [log_item(self._with_log.pop(one.attempt_id)) for one in due[start : start + LOGS_PER_FRAME]]
            if self._sends_logs:
                # Its answer is ignored: lines are not worth sending twice.
                frames.append(self._messages.message("log", (), items))

    def _starts(self, frames: list[str], now: float) -> None:
        """Start as many offers as there are free slots: by priority in a STRICT namespace, else as they came."""
        room = self._profile.concurrency - self.running - self._starting
        while (self._to_start_again or (room > 0 and self._offered)) and self._messages.has_room:
            attempts = _take(self._to_start_again)
            while len(attempts) < MESSAGE_ITEMS_MAX and room > 0 and self._offered:
                attempt = heapq.heappop(self._offered)[2]
                # Revoked ones are still in the heap; they are not in the table any more.
                if self._attempts.get(attempt.attempt_id) is attempt and attempt.phase is Phase.OFFERED:
                    attempt.phase = Phase.STARTING
                    self.leases.begin(attempt, now)
                    attempt.lease_ends_at = self.leases.end_if_asked_at(attempt, now)
                    self._starting += 1
                    room -= 1
                    attempts.append(attempt)
            if attempts:
                frames.append(self._messages.message("start", attempts, [attempt.holding for attempt in attempts]))

    def _renewals(self, frames: list[str], now: float) -> None:
        due, self._with_progress = self._with_progress, []
        if now >= self._renewal_scan_at:
            # Not on every call: a flood of short attempts would pay for the scan with every message.
            self._renewal_scan_at = now + self.leases.lease_seconds / 15
            due += [attempt for attempt in self.unreported if attempt.renew_at <= now]
        if not due:
            return
        waiting = deque(attempt for attempt in dict.fromkeys(due) if attempt.attempt_id in self._attempts)
        while attempts := _take(waiting):
            for attempt in attempts:
                attempt.renew_at = now + self.leases.lease_seconds / 3
            frames.append(self._messages.message("renew", attempts, map(renewal_item, attempts), at=now))


def _take(waiting: deque[T]) -> list[T]:
    """Remove as many items as one message takes."""
    return [waiting.popleft() for _ in range(min(MESSAGE_ITEMS_MAX, len(waiting)))]


_READERS: dict[str, Callable[[WorkerProtocol, Any, Mapping[str, Any], float, float], None]] = {
    "started": WorkerProtocol._on_started,
    "renewed": WorkerProtocol._on_renewed,
    "stepped": WorkerProtocol._on_stepped,
    "finished": WorkerProtocol._on_finished,
}
