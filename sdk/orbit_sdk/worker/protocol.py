"""The worker's side of `orbit.worker.v1` as a state machine without I/O: messages and times in, messages and actions
out.

It reads no clock and owns no socket. The link feeds it (`connected`, `receive`, `disconnected`), the runtime tells it
what handlers do (`report`, `progress`), and after each round of inputs `frames` gives what is to be sent now. What it
wants from the runtime it says through `Host`. How each message is written stands in `messages.py`.

Rules that shape it:

- Only STARTED is a right to run, so an offer becomes work only through `start`; a repeated `start` or `finish` is safe,
  so after a lost connection both are simply sent again. A worker that has a slot for whatever it is offered lets the
  server start work with the offer, where that is safe to repeat.
- A running attempt belongs to its lease, not to its connection: it is renewed and finished over whatever connection
  there is.
- Whoever answers LOST is believed: the attempt is cancelled and what it returns is thrown away.
- A lease is counted here too, from when its `start` or `renew` was sent: a worker that nobody answers stops what it
  runs before somebody else runs it. What the handler still reports is sent, and the server decides.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from orbit_sdk.jsoncodec import InvalidJson, Numbers, decode
from orbit_sdk.limits import FRAME_BYTES_MAX, MESSAGE_ITEMS_MAX
from orbit_sdk.states import Policy
from orbit_sdk.worker.attempts import Attempt, Phase, StepReport
from orbit_sdk.worker.host import Host
from orbit_sdk.worker.lease_clock import LeaseClock
from orbit_sdk.worker.logs import Unsent
from orbit_sdk.worker.messages import Messages, ProtocolViolation, Sent, finish_item, hello, log_items, renewal_item
from orbit_sdk.worker.outcomes import Fail, Report
from orbit_sdk.worker.profile import Profile

HEARTBEAT_SECONDS = 10.0
LOG_SECONDS = 1.0
LOGS_PER_FRAME = 2  # escaped, the largest of them fit
SILENCE_SECONDS_MAX = 20.0  # less than a lease, so that another connection can still renew what runs
REPEAT_SECONDS_MIN, REPEAT_SECONDS_MAX = 0.2, 5.0  # before a message that the server could not take is sent again
_CANCEL_IN_RENEWAL = "REQUESTED"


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
        self._messages = Messages()
        self._hello_at = 0.0
        self._is_plain = False  # the server knows no newer members of `hello`
        self._heard_at = 0.0
        self._heartbeat_at = 0.0
        self._capacity_told = profile.capacity
        self._failures = 0
        self._held_back_until = 0.0
        self._attempts: dict[str, Attempt] = {}
        self._offered: list[tuple[int, int, Attempt]] = []  # a heap: most urgent first, then in the order of offers
        self._offers = 0
        self._executing = 0  # handlers that run, lost ones included: each occupies a slot
        self._starting = 0
        self._lost_executing = 0
        self._to_run_again: deque[Attempt] = deque()  # `start` was sent and not answered
        self._to_record: deque[StepReport] = deque()
        self._to_finish: deque[Attempt] = deque()
        self._to_release: deque[str] = deque()
        self._with_progress: list[Attempt] = []  # to be renewed at once
        self._control: deque[str] = deque()
        self._with_log: dict[str, Attempt] = {}
        self._sends_logs = False
        self._log_at = 0.0  # when lines are sent next
        self._look_at = 0.0  # when to look for leases to renew

    # -- What can be asked

    @property
    def running(self) -> int:
        """Handlers that run now."""
        return self._executing

    @property
    def held(self) -> int:
        """Attempts that started and are not committed yet."""
        return sum(attempt.phase is not Phase.OFFERED for attempt in self._attempts.values())

    @property
    def unreported(self) -> list[Attempt]:
        """Attempts whose end the server does not know yet."""
        return [attempt for attempt in self._attempts.values() if attempt.phase in (Phase.RUNNING, Phase.REPORTING)]

    @property
    def idle(self) -> bool:
        """Whether nothing is running and nothing waits to be reported."""
        return self._executing == 0 and self.held == 0

    def is_silent(self, now: float) -> bool:
        """Whether the server has been silent for so long that the connection is as good as dead."""
        return now - self._heard_at > SILENCE_SECONDS_MAX

    # -- Connections

    def connected(self, now: float) -> str:
        """A connection is open: the `hello` to send on it."""
        self._messages.forget()
        self._heard_at = now
        self._heartbeat_at = now + HEARTBEAT_SECONDS
        self._capacity_told = max(1, self._capacity_wanted())
        self._hello_at = now
        return hello(self._profile, self._capacity_told, self.session_id, is_plain=self._is_plain)

    def hello_refused(self) -> bool:
        """The server closed the connection for a fault of protocol instead of a welcome. True if the next `hello`
        leaves out what an older server does not know."""
        was_plain, self._is_plain = self._is_plain, True
        return not was_plain

    def disconnected(self) -> None:
        """The connection is gone. Reservations are not trusted any more; what started goes on under its lease."""
        self.welcomed = False
        self.node_drains = False
        self._messages.forget()
        self._control.clear()
        self._to_release.clear()

    # -- From the server

    def receive(self, text: str, now: float) -> None:
        """One frame. Raises ProtocolViolation for what is no message of this protocol."""
        self._heard_at = now
        try:
            message = decode(text, numbers=self._numbers)
            kind = message["type"]
            if kind == "offer":
                self._on_offer(message, now)
            elif "re" in message:
                self._on_answer(kind, message, now)
            else:
                self._on_news(kind, message, now)
        except (InvalidJson, KeyError, TypeError, AttributeError) as error:
            raise ProtocolViolation(f"not a message of orbit.worker.v1: {error!r}") from error

    def _on_offer(self, message: Mapping[str, Any], now: float) -> None:
        attempt = Attempt(message["attempt_id"], message["fencing_token"], message["task"])
        if "started" in message:
            self._on_started_offer(attempt, message["started"]["lease_until"], now)
            return
        if self.draining or self.node_drains:
            return  # the server takes it back by itself
        self._attempts[attempt.attempt_id] = attempt
        self._offers += 1
        urgency = attempt.task.get("priority", 0) if self.policy is Policy.STRICT else 0
        heapq.heappush(self._offered, (-urgency, self._offers, attempt))

    def _on_started_offer(self, attempt: Attempt, lease_until: str, now: float) -> None:
        """It runs under a lease already, whatever this worker is about to do."""
        self._attempts[attempt.attempt_id] = attempt
        self.leases.begin(attempt, now)
        attempt.lease_ends_at = self.leases.end_as_told(attempt, lease_until)
        self._run(attempt, now)

    def _on_news(self, kind: str, message: Mapping[str, Any], now: float) -> None:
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
            self._let_go_of_offers(release=True)
            self._host.note("node_drains", node=self.node_id, running=self._executing)
        elif kind == "drained":
            self.drained = True
        elif kind == "error":
            self._host.note("error", code=message["code"], message=message["message"])
        else:
            self._host.note("unknown_message", kind=kind)  # of a newer server; it is told, not asked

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
        self._look_at = now
        if self.draining:
            self._control.append("drain")
        self._tell_capacity()

    def _reconcile(self, held: Mapping[str, Mapping[str, Any]], now: float) -> None:
        """Bring what the worker knows and what the session holds together after a connection was lost."""
        self._to_run_again.clear()
        self._to_record.clear()
        self._to_finish.clear()
        for attempt in list(self._attempts.values()):
            if attempt.phase is Phase.OFFERED:
                if attempt.attempt_id not in held or self.draining:
                    del self._attempts[attempt.attempt_id]
            elif attempt.phase is Phase.STARTING:
                self._to_run_again.append(attempt)
            else:
                attempt.renew_at = now
                self._to_record.extend(attempt.step_reports)
                if attempt.phase is Phase.REPORTING:
                    self._to_finish.append(attempt)
        for attempt_id, item in held.items():
            if attempt_id in self._attempts:
                continue
            if item["state"] == "RESERVED":
                holding = Attempt(attempt_id, item["fencing_token"], {}).holding
                self._to_release.append(holding)
            else:
                # Started by somebody who forgot it. Only its lease can tell whether it still runs.
                self._host.note("left_to_its_lease", attempt_id=attempt_id, task_id=item["task_id"])

    # -- Answers

    def _on_answer(self, kind: str, message: Mapping[str, Any], now: float) -> None:
        sent = self._messages.answered(kind, message["re"])
        if kind == "error":
            self._on_failed(sent, message, now)
        else:
            self._failures = 0
            if kind == "heartbeat_ack":
                self.leases.read(message, sent.at)
            if kind == "draining":
                self.drain_acknowledged = True
            if kind in _READERS:
                items = message["items"]
                if len(items) != len(sent.attempts):
                    raise ProtocolViolation(f"{len(items)} items answer {len(sent.attempts)}")
                read = _READERS[kind]
                for attempt, item in zip(sent.attempts, items, strict=True):
                    if item["attempt_id"] != attempt.attempt_id:
                        raise ProtocolViolation(f"{item['attempt_id']} is answered instead of {attempt.attempt_id}")
                    read(self, attempt, item, sent.at, now)

    def _on_failed(self, sent: Sent, message: Mapping[str, Any], now: float) -> None:
        """The server could not take the message and the connection stays: say it again, a little later."""
        self._host.note("error", code=message["code"], message=message["message"], about=sent.kind)
        self._failures += 1
        self._held_back_until = now + min(REPEAT_SECONDS_MAX, REPEAT_SECONDS_MIN * 2.0 ** (self._failures - 1))
        if sent.kind == "start":
            self._to_run_again.extend(sent.attempts)
        elif sent.kind == "step":
            self._to_record.extend(report for report in sent.attempts if report in report.attempt.step_reports)
        elif sent.kind == "finish":
            self._to_finish.extend(sent.attempts)
        elif sent.kind == "renew":
            for attempt in sent.attempts:
                attempt.renew_at = self._held_back_until
        elif sent.kind in ("drain", "resize"):
            if sent.kind == "resize":
                self._capacity_told = -1  # unknown
            self._control.append(sent.kind)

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
            # This process stood still (or was suspended) meanwhile: somebody else may be running the task by now.
            del self._attempts[attempt.attempt_id]
            self._note("left_to_its_lease", attempt)
            return
        attempt.phase = Phase.RUNNING
        attempt.began_at = now
        self._executing += 1
        self._host.execute(attempt)
        if attempt.stop_at_start is not None:
            self._host.cancel(attempt, attempt.stop_at_start)

    def _on_renewed(self, attempt: Attempt, item: Mapping[str, Any], sent_at: float, now: float) -> None:
        if item["status"] == "RENEWED":
            attempt.lease_ends_at = max(attempt.lease_ends_at, self.leases.end_if_asked_at(attempt, sent_at))
            if item.get("message"):
                self._host.note("progress_refused", attempt_id=attempt.attempt_id, message=item["message"])
            if item["cancel_requested"] and attempt.phase is Phase.RUNNING:
                self._host.cancel(attempt, _CANCEL_IN_RENEWAL)
        elif attempt.phase is Phase.RUNNING and attempt.attempt_id in self._attempts:
            self._lose(attempt)
        # A LOST for an attempt that is being reported says nothing: the answer to its `finish` decides.

    def _on_stepped(self, report: StepReport, item: Mapping[str, Any], sent_at: float, now: float) -> None:
        reports = report.attempt.step_reports
        if report not in reports:
            return  # given up
        reports.remove(report)
        if item["status"] in ("RECORDED", "ALREADY"):
            report.answer.set_result(None)
        elif item["status"] == "INVALID":
            report.answer.set_exception(Fail(item["code"], item["message"]))
        else:
            reports.append(report)
            if report.attempt.attempt_id in self._attempts and not report.attempt.lost:
                self._lose(report.attempt)
            report.attempt.give_up_steps()

    def expire(self, now: float) -> None:
        """Stop handlers whose lease has run out by this worker's count. To be called now and then, connected or not.

        They are renewed all the same while they run on: if the server still holds the lease, nobody else gets the
        task.
        """
        for attempt in self._attempts.values():
            if attempt.phase is Phase.RUNNING and now >= attempt.lease_ends_at and not attempt.expired:
                attempt.expired = True
                self._stop_without_lease(attempt)

    def _lose(self, attempt: Attempt) -> None:
        attempt.lost = True
        self._lost_executing += 1
        self._attempts.pop(attempt.attempt_id, None)
        if not attempt.expired:
            self._stop_without_lease(attempt)
        self._tell_capacity()

    def _stop_without_lease(self, attempt: Attempt) -> None:
        self._note("lease_lost", attempt)
        attempt.give_up_steps()
        self._host.cancel(attempt, "LEASE_LOST")

    def _on_finished(self, attempt: Attempt, item: Mapping[str, Any], sent_at: float, now: float) -> None:
        status = item["status"]
        if status in ("COMMITTED", "ALREADY"):
            self._attempts.pop(attempt.attempt_id, None)
            self._tell_end(attempt, str(item["state"]), now)
        elif status == "LOST":
            self._attempts.pop(attempt.attempt_id, None)
            self._note("result_discarded", attempt)
        elif attempt.report_refused or (attempt.expired and attempt.report == _CANCELED):
            # Twice refused: nothing that this worker can say is taken, so the lease decides. So it does for a handler
            # that stopped for a lease which the server still held: nobody had cancelled it, and it did not fail.
            self._attempts.pop(attempt.attempt_id, None)
            self._note("left_to_its_lease", attempt)
        else:
            self._host.note("report_refused", attempt_id=attempt.attempt_id, code=item["code"], message=item["message"])
            attempt.report_refused = True
            message = f"the report was refused: {item['code']}: {item['message']}"[:4096]
            attempt.report = Report("FAILED", code="REPORT_REFUSED", message=message, retryable=False)
            self._to_finish.append(attempt)

    def _tell_end(self, attempt: Attempt, state: str, now: float) -> None:
        """What became of the task by this attempt: SCHEDULED or READY is another one, after a failure."""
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

    def _note(self, event: str, attempt: Attempt) -> None:
        self._host.note(event, attempt_id=attempt.attempt_id, task_id=attempt.task.get("task_id"))

    # -- From the handlers

    def report(self, attempt: Attempt, report: Report) -> None:
        """The handler ended."""
        self._executing -= 1
        if attempt.lost:
            self._lost_executing -= 1
            self._note("result_discarded", attempt)
            self._tell_capacity()
            return
        attempt.phase = Phase.REPORTING
        attempt.report = report
        self._to_finish.append(attempt)

    def abandon(self, attempt: Attempt) -> None:
        """Nobody knows what became of the handler (its process died): no report, no renewal, the lease decides."""
        self._executing -= 1
        if attempt.lost:
            self._lost_executing -= 1
            self._tell_capacity()
        self._attempts.pop(attempt.attempt_id, None)
        self._note("left_to_its_lease", attempt)

    def progress(self, attempt: Attempt, percent: int, message: str | None) -> None:
        """The newest progress goes with the next renewal; at once if the last renewal had none to tell."""
        attempt.progress = (percent, message)
        if attempt.progress_renews:
            attempt.progress_renews = False
            self._with_progress.append(attempt)

    def step(self, report: StepReport) -> None:
        """The handler waits until this is committed."""
        attempt = report.attempt
        attempt.step_reports.append(report)
        if attempt.lost or attempt.expired or attempt.attempt_id not in self._attempts:
            attempt.give_up_steps()
        else:
            self._to_record.append(report)

    def write_log(self, attempt: Attempt, text: str) -> None:
        """Lines of a handler. They are sent once a second, and before its report."""
        if not attempt.lost:
            attempt.log = attempt.log or Unsent()
            attempt.log.add(text)
            self._with_log[attempt.attempt_id] = attempt

    # -- From the owner

    def drain(self) -> None:
        """No more offers; let go of reservations; `drained` becomes true once the last attempt ended."""
        if not self.draining:
            self.draining = True
            self._let_go_of_offers(release=False)
            if self.welcomed:
                self._control.append("drain")

    def pause(self, paused: bool) -> None:
        """Take no new work (capacity 0), or take it again."""
        self.paused = paused
        if paused:
            self._let_go_of_offers(release=False)
        self._tell_capacity()

    def _let_go_of_offers(self, *, release: bool) -> None:
        for _, _, attempt in self._offered:
            if attempt.phase is Phase.OFFERED and self._attempts.pop(attempt.attempt_id, None) is not None and release:
                self._to_release.append(attempt.holding)
        self._offered.clear()

    def _capacity_wanted(self) -> int:
        """A handler that runs on without its lease occupies a slot that the server believes to be free."""
        return 0 if self.paused else max(0, self._profile.capacity - self._lost_executing)

    def _tell_capacity(self) -> None:
        if self.welcomed and "resize" not in self._control and self._capacity_wanted() != self._capacity_told:
            self._control.append("resize")

    # -- What to send now

    def frames(self, now: float) -> list[str]:
        """The messages that are due, gathered: up to 64 items in each, no more of them in flight than the server
        takes.
        """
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
            frames.append(self._messages.release(self._to_release))
        self._starts(frames, now)
        while self._control and self._messages.has_room:
            self._control_message(self._control.popleft(), frames)
        return frames

    def _logs(self, frames: list[str], now: float) -> None:
        """What was written, of attempts that are about to be reported at once, of the others once a second."""
        if now >= self._log_at:
            self._log_at = now + LOG_SECONDS
            due = list(self._with_log.values())
        elif self._with_log:
            due = [attempt for attempt in self._to_finish if attempt.attempt_id in self._with_log]
        else:
            return
        for start in range(0, len(due), LOGS_PER_FRAME):
            some = due[start : start + LOGS_PER_FRAME]
            for attempt in some:
                del self._with_log[attempt.attempt_id]
            items = log_items(some)
            if self._sends_logs:
                # Its answer changes nothing here, whatever it is: lines are not worth sending twice.
                frames.append(self._messages.message("log", (), items))

    def _starts(self, frames: list[str], now: float) -> None:
        """Start what can run at once, and nothing more: the most urgent first in a STRICT namespace, else in offered
        order.
        """
        room = self._profile.concurrency - self._executing - self._starting
        attempts: list[Attempt] = []
        while self._messages.has_room:
            while len(attempts) < MESSAGE_ITEMS_MAX and self._to_run_again:
                attempts.append(self._to_run_again.popleft())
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
            if not attempts:
                return
            frames.append(self._messages.message("start", attempts, [attempt.holding for attempt in attempts]))
            attempts = []

    def _renewals(self, frames: list[str], now: float) -> None:
        due = self._with_progress
        self._with_progress = []
        if now >= self._look_at:
            # Once in a while is enough, and a flood of short attempts does not pay for it with every message.
            self._look_at = now + self.leases.lease_seconds / 15
            due += [
                attempt
                for attempt in self._attempts.values()
                if attempt.renew_at <= now and attempt.phase in (Phase.RUNNING, Phase.REPORTING)
            ]
        seen: set[str] = set()
        attempts: list[Attempt] = []
        items: list[str] = []
        for attempt in due:
            if attempt.attempt_id in seen or attempt.lost or attempt.attempt_id not in self._attempts:
                continue
            seen.add(attempt.attempt_id)
            attempt.renew_at = now + self.leases.lease_seconds / 3
            attempts.append(attempt)
            items.append(renewal_item(attempt))
            if len(attempts) == MESSAGE_ITEMS_MAX:
                frames.append(self._messages.message("renew", attempts, items, at=now))
                attempts, items = [], []
        if attempts:
            frames.append(self._messages.message("renew", attempts, items, at=now))

    def _control_message(self, kind: str, frames: list[str]) -> None:
        if kind == "drain":
            frames.append(self._messages.message("drain"))
            return
        wanted = self._capacity_wanted()
        if wanted != self._capacity_told:
            self._capacity_told = wanted
            frames.append(self._messages.resize(wanted))


_CANCELED = Report("CANCELED")
_READERS: dict[str, Callable[[WorkerProtocol, Any, Mapping[str, Any], float, float], None]] = {
    "started": WorkerProtocol._on_started,
    "renewed": WorkerProtocol._on_renewed,
    "stepped": WorkerProtocol._on_stepped,
    "finished": WorkerProtocol._on_finished,
}
