"""Applies what the server says of each attempt: in its replies to batches, and in `welcome` after a reconnect."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from orbit_sdk.contract import server_frames as frames
from orbit_sdk.contract.limits import ERROR_MESSAGE_LENGTH_MAX
from orbit_sdk.contract.server_frames import HeldAttempt
from orbit_sdk.worker.outcomes import Fail, Report
from orbit_sdk.worker.session.attempts import Attempt, Phase, StepReport
from orbit_sdk.worker.session.handler_control import HandlerControl, Host, result_event
from orbit_sdk.worker.session.lease_clock import LeaseClock
from orbit_sdk.worker.session.messages import ProtocolViolation, Request
from orbit_sdk.worker.session.offers import Offers
from orbit_sdk.worker.session.outgoing import LateWork, Outgoing, finish_after_progress
from orbit_sdk.worker.session.slots import Slots
from orbit_sdk.worker.session.step_pages import StepCache, StepPages

_FINAL_STATES = ("SUCCEEDED", "FAILED", "CANCELED", "EXPIRED")


@dataclass(eq=False)
class ItemReplies:
    _host: Host
    _control: HandlerControl
    _slots: Slots
    _leases: LeaseClock
    _offers: Offers
    _outgoing: Outgoing
    _late: LateWork
    _step_cache: StepCache

    def receive(self, request: Request, message: frames.ItemsReply, now: float) -> None:
        items = message.items
        handle = _ITEM_HANDLERS[type(message)]
        if len(items) != len(request.subjects):
            raise ProtocolViolation(f"the reply has {len(items)} items, expected {len(request.subjects)}")
        for subject, item in zip(request.subjects, items, strict=True):
            if item.attempt_id != subject.attempt_id:
                raise ProtocolViolation(f"the reply is for {item.attempt_id}, expected {subject.attempt_id}")
            handle(self, subject, item, request.sent_at, now)

    def _on_started(self, attempt: Attempt, item: frames.StartResult, sent_at: float, now: float) -> None:
        if not isinstance(item, frames.StartedItem):
            self._on_not_started(attempt, item.code)
        elif item.steps or item.steps_cursor or item.only_changes:
            pages = attempt.step_pages = StepPages(attempt.kept_steps if item.only_changes else None)
            pages.add(item.steps or (), item.steps_cursor)
            self._after_page(attempt, pages, now)
        else:
            self._run(attempt, now)

    def _on_fetched(self, attempt: Attempt, item: frames.FetchResult, sent_at: float, now: float) -> None:
        if isinstance(item, frames.PageItem) and attempt.step_pages is not None:
            attempt.step_pages.add(item.steps, item.steps_cursor)
            self._after_page(attempt, attempt.step_pages, now)
        else:
            self._on_not_started(attempt, "LEASE_LOST")

    def _after_page(self, attempt: Attempt, pages: StepPages, now: float) -> None:
        if pages.cursor is not None:
            # It goes first, so that few attempts are half read at a time.
            self._outgoing.fetches.appendleft(attempt)
            return
        steps = pages.result(attempt.attempt_id)
        attempt.steps = steps.records
        if "sensitive" not in attempt.task:  # Orbit erases such a task's results, so they must not stay here.
            self._step_cache.put(attempt.task["task_id"], steps, now)
        self._run(attempt, now)

    def _run(self, attempt: Attempt, now: float) -> None:
        self._slots.start_acknowledged()
        attempt.kept_steps = attempt.step_pages = None
        self._control.run(attempt, now)

    def _on_not_started(self, attempt: Attempt, code: str) -> None:
        self._slots.start_acknowledged()
        self._slots.remove(attempt)
        self._host.log_event("not_started", attempt_id=attempt.attempt_id, code=code)

    def _on_released(self, attempt: Attempt, item: frames.ReleaseResult, sent_at: float, now: float) -> None:
        """Forget a started offer. Any other was forgotten when its release was queued."""
        if attempt.phase is Phase.RELEASING:
            self._slots.remove(attempt)

    def _on_renewed(self, attempt: Attempt, item: frames.RenewResult, sent_at: float, now: float) -> None:
        # A renewal carries the handler's progress report, and the `finish` may have waited until the last one was sent.
        finish_after_progress(attempt, self._outgoing)
        if isinstance(item, frames.RenewedItem):
            attempt.lease_ends_at = max(attempt.lease_ends_at, self._leases.end_if_requested_at(attempt, sent_at))
            if item.message:
                self._host.log_event("progress_refused", attempt_id=attempt.attempt_id, message=item.message)
            if item.cancel_requested and attempt.phase is Phase.RUNNING:
                self._host.cancel(attempt, "REQUESTED")
            return
        if attempt.phase is Phase.STARTING:  # The start may not have been committed yet. Its own reply decides.
            return
        # The lease is lost. The server may still let an awaited attempt finish its work.
        attempt.must_stop |= not item.may_continue
        if attempt.phase is Phase.RUNNING and attempt.attempt_id in self._slots:
            self._control.lose_lease(attempt)
        # A refusal is ignored in the REPORTING phase, because the attempt's `finish` may have committed first.

    def _on_stepped(self, report: StepReport, item: frames.StepResult, sent_at: float, now: float) -> None:
        self._late.steps.discard(report)
        if not report.is_pending:
            return
        attempt = report.attempt
        if isinstance(item, frames.RecordedItem):
            # The handler must know of a cancel before it wakes, or it would begin its next step.
            if item.cancel_requested and attempt.phase is Phase.RUNNING:
                self._host.cancel(attempt, "REQUESTED")
            attempt.step_reports.remove(report)
            report.committed.set_result(None)
        elif isinstance(item, frames.InvalidItem):
            attempt.step_reports.remove(report)
            report.committed.set_exception(Fail(item.code, item.message))
        else:
            if attempt.attempt_id in self._slots:
                self._control.lose_lease(attempt)
            attempt.fail_pending_steps()

    def _on_finished(self, attempt: Attempt, item: frames.FinishResult, sent_at: float, now: float) -> None:
        if attempt in self._late.finishes:
            self._on_late_finished(attempt, item)
            return
        if attempt.successor is not None and not isinstance(item, frames.InvalidItem) and item.next is not None:
            successor, attempt.successor = attempt.successor, None
            self._on_started(successor, item.next, sent_at, now)
        if isinstance(item, frames.CommittedItem):
            self._slots.remove(attempt)
            if attempt.steps and item.state in _FINAL_STATES:
                self._step_cache.discard(attempt.task["task_id"])
            event, fields = result_event(attempt, item.state, now)
            self._host.log_event(event, **fields)
            if self._offers.reserve is not None:
                self._offers.reserve.task_finished(now, reply_seconds=now - sent_at)
        elif isinstance(item, frames.LostItem):
            self._control.discard(attempt, "result_discarded")
        else:
            self._on_report_rejected(attempt, item)
        if attempt.successor is not None and attempt.attempt_id not in self._slots:
            # The report was rejected for good, so its successor was not started.
            self._outgoing.starts.append(attempt.successor)

    def _on_late_finished(self, attempt: Attempt, item: frames.FinishResult) -> None:
        self._late.finishes.remove(attempt)
        if self._late.are_results_accepted:  # Otherwise `report_late` has already logged the result as discarded.
            has_resolved = isinstance(item, frames.CommittedItem) and not _reports_loss(attempt)
            self._control.log_attempt("late_result" if has_resolved else "result_discarded", attempt)

    def _on_report_rejected(self, attempt: Attempt, item: frames.InvalidItem) -> None:
        """Replace an invalid report with the failure REPORT_REFUSED.

        The lease is left to expire instead if the replacement was rejected too, or if the task has not failed: the
        worker cancelled it by its own clock, or only reported that it had stopped.
        """
        was_cancelled_locally = attempt.expired and attempt.report is not None and attempt.report.outcome == "CANCELED"
        if attempt.report_rejected or was_cancelled_locally or _reports_loss(attempt):
            self._control.discard(attempt, "left_to_its_lease")
            return
        code, reason = item.code, item.message
        self._host.log_event("report_refused", attempt_id=attempt.attempt_id, code=code, message=reason)
        attempt.report_rejected = True
        message = f"the report was refused: {code}: {reason}"[:ERROR_MESSAGE_LENGTH_MAX]
        attempt.report = Report("FAILED", code="REPORT_REFUSED", message=message, retryable=False)
        self._outgoing.finishes.append(attempt)


def _reports_loss(attempt: Attempt) -> bool:
    """Whether the report has no outcome, and only tells the server that the handler has stopped."""
    return attempt.report is not None and attempt.report.outcome == "LOST"


_ITEM_HANDLERS: dict[type, Callable[[ItemReplies, Any, Any, float, float], None]] = {
    frames.Started: ItemReplies._on_started,
    frames.Renewed: ItemReplies._on_renewed,
    frames.Stepped: ItemReplies._on_stepped,
    frames.Fetched: ItemReplies._on_fetched,
    frames.Finished: ItemReplies._on_finished,
    frames.Released: ItemReplies._on_released,
}


class Resumption:
    """Resumes a session. Any message may have been lost, so this compares the attempts with those in `welcome`."""

    def __init__(self, host: Host, slots: Slots, outgoing: Outgoing, late: LateWork, *, is_draining: bool) -> None:
        self._host = host
        self._slots = slots
        self._outgoing = outgoing
        self._late = late
        self._is_draining = is_draining

    def resume(self, server_attempts: Mapping[str, HeldAttempt], greatest_offered_id: str, now: float) -> None:
        outgoing = self._outgoing
        for queue in (outgoing.starts, outgoing.fetches, outgoing.steps, outgoing.finishes, outgoing.releases):
            queue.clear()  # They are queued again below.
        self._resend_late_work(now)
        # A successor's start is resent within the `finish` of the attempt before it.
        successors = {attempt.successor for attempt in self._slots}
        for attempt in list(self._slots):
            if attempt.phase is Phase.OFFERED:
                # An offer that the server does not list has been taken back.
                if attempt.attempt_id not in server_attempts or self._is_draining:
                    self._slots.remove(attempt)
            elif attempt.phase is Phase.STARTING:
                if attempt not in successors:  # If its steps were being fetched, that begins again.
                    outgoing.starts.append(attempt)
            elif attempt.phase is Phase.RELEASING:
                outgoing.releases.append(attempt)
            else:
                self._resend_reports(attempt, now)
        for attempt_id, item in server_attempts.items():
            if attempt_id not in self._slots:
                # Attempt ids rise, and offers arrive in that order. So the worker has never received an attempt whose
                # id is greater than that of every offer that it has seen.
                self._give_up_unknown_attempt(item, was_never_received=attempt_id > greatest_offered_id)

    def _resend_late_work(self, now: float) -> None:
        self._outgoing.finishes.extend(self._late.finishes)
        # A report for which a handler still waits is resent with its attempt.
        self._outgoing.steps.extend(report for report in self._late.steps if not report.is_pending)
        for attempt in self._late.running:
            attempt.renew_at = now

    def _resend_reports(self, attempt: Attempt, now: float) -> None:
        attempt.renew_at = now
        self._outgoing.steps.extend(attempt.step_reports)
        if attempt.phase is Phase.REPORTING:
            # The `finish` is queued here, so the reply to the next renewal must not queue it again.
            attempt.finish_awaits_progress = False
            self._outgoing.finishes.append(attempt)

    def _give_up_unknown_attempt(self, item: HeldAttempt, *, was_never_received: bool) -> None:
        attempt_id = item.attempt_id
        if item.state == "RESERVED":
            self._outgoing.releases.append(Attempt(attempt_id, item.fencing_token, {}))
        elif was_never_received:
            # Letting its lease expire would use up an attempt, or make the task UNKNOWN.
            undelivered = Attempt(attempt_id, item.fencing_token, {}, phase=Phase.RELEASING)
            self._slots.add(undelivered)
            self._outgoing.releases.append(undelivered)
        else:
            # Its handler may have run, so it cannot be released.
            self._host.log_event("left_to_its_lease", attempt_id=attempt_id, task_id=item.task_id)
