"""Resumes a session. Any message may have been lost, so the worker compares its attempts with those in `welcome`."""

from collections.abc import Mapping

from orbit_sdk.contract.server_frames import HeldAttempt
from orbit_sdk.worker.session.attempts import Attempt, Phase
from orbit_sdk.worker.session.handler_control import Host
from orbit_sdk.worker.session.outgoing import LateWork, Outgoing
from orbit_sdk.worker.session.slots import Slots


class Resumption:
    def __init__(self, host: Host, slots: Slots, outgoing: Outgoing, late: LateWork, *, is_draining: bool) -> None:
        self._host = host
        self._slots = slots
        self._outgoing = outgoing
        self._late = late
        self._is_draining = is_draining

    def resume(self, server_attempts: Mapping[str, HeldAttempt], greatest_offered_id: str, now: float) -> None:
        outgoing = self._outgoing
        for queue in (outgoing.starts, outgoing.steps, outgoing.finishes, outgoing.releases):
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
                if attempt not in successors:
                    outgoing.starts.append(attempt)
            elif attempt.phase is Phase.RELEASING:
                outgoing.releases.append(attempt)
            else:
                self._resend_reports(attempt, now)
        for attempt_id, item in server_attempts.items():
            if attempt_id not in self._slots:
                # Attempt ids grow and offers arrive in their order, so a greater id cannot have arrived.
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
            attempt.finish_awaits_progress = False  # Otherwise, sending the last progress would repeat the `finish`.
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
