"""Starts and cancels the handlers of attempts, as their leases begin and end, and logs how they ended."""

import json
from collections.abc import Callable
from typing import Any, Protocol

from orbit_sdk.models.tasks import describe_wait
from orbit_sdk.worker.session.attempts import Attempt, Phase
from orbit_sdk.worker.session.messages import Profile
from orbit_sdk.worker.session.outgoing import LateWork
from orbit_sdk.worker.session.slots import Slots


class Host(Protocol):
    """The runtime's methods, which must not call back into the protocol."""

    def execute(self, attempt: Attempt) -> None: ...
    def cancel(self, attempt: Attempt, reason: str) -> None: ...
    def log_event(self, event: str, **fields: Any) -> None: ...


class HandlerControl:
    def __init__(self, host: Host, slots: Slots, late: LateWork, get_profile: Callable[[], Profile]) -> None:
        self._host = host
        self._slots = slots
        self._late = late
        self._get_profile = get_profile

    def run(self, attempt: Attempt, now: float) -> None:
        if now >= attempt.lease_ends_at:
            # This process was frozen or suspended, and another worker may be running the task by now.
            self.discard(attempt, "left_to_its_lease")
            return
        attempt.started_at = now
        self._slots.handler_started(attempt)
        self._host.execute(attempt)
        if attempt.pending_cancel_reason is not None:
            self._host.cancel(attempt, attempt.pending_cancel_reason)

    def cancel_expired(self, now: float) -> None:
        for attempt in self._slots:
            if attempt.phase is Phase.RUNNING and now >= attempt.lease_ends_at and not attempt.expired:
                attempt.expired = True
                attempt.has_timed_out |= now >= attempt.hard_deadline
                self._cancel_without_lease(attempt)

    def lose_lease(self, attempt: Attempt) -> None:
        """Give up the attempt, and cancel its handler.

        If the server must know how long the handler still runs, the attempt joins `late.running`, whose renewals
        continue. A reconcile function could otherwise find no effect just before the handler completes the work. With
        `reports_its_end`, the task's next run or another task with its key waits for the handler.
        """
        self._slots.lease_lost(attempt)
        handler = attempt.task.get("handler"), attempt.task.get("handler_version")
        has_reconcile_function = attempt.has_reconciled_step or handler in self._get_profile().reconcilers
        if attempt.phase is Phase.RUNNING and (has_reconcile_function or attempt.reports_its_end):
            self._late.running.add(attempt)
        if not attempt.expired:  # Otherwise `cancel_expired` has cancelled it.
            self._cancel_without_lease(attempt)

    def _cancel_without_lease(self, attempt: Attempt) -> None:
        self.log_attempt("lease_lost", attempt)
        attempt.fail_pending_steps()
        self._host.cancel(attempt, "LEASE_LOST")

    def discard(self, attempt: Attempt, event: str) -> None:
        self._slots.remove(attempt)
        self.log_attempt(event, attempt)

    def log_attempt(self, event: str, attempt: Attempt) -> None:
        fields = {"attempt_id": attempt.attempt_id, **attempt.task_ids}
        timeout_ms = attempt.task.get("attempt_timeout_ms")
        if attempt.has_timed_out and timeout_ms is not None:
            fields["timeout"] = f"{timeout_ms / 1000:g}"
        self._host.log_event(event, **fields)


def result_event(attempt: Attempt, task_state: str, now: float) -> tuple[str, dict[str, Any]]:
    """Return the name and the fields of the log event for an attempt that left its task in `task_state`."""
    report = attempt.report
    fields = {
        "handler": attempt.task["handler"],
        **attempt.task_ids,
        "state": task_state,
        "seconds": f"{now - attempt.started_at:.3f}",
    }
    if report is None:
        return "task_ended", fields
    runs_again = task_state in ("SCHEDULED", "READY")
    # A wait with an error code is the backoff of a failed step.
    waits_to_retry = report.wait and report.code and runs_again
    if report.outcome == "FAILED" or waits_to_retry:
        fields |= {"code": report.code, "message": report.message}
        return "task_failed", fields | {"attempt": attempt.task.get("attempt"), "will_retry": runs_again}
    if report.wait is not None and runs_again:
        fields["waits_for"] = _wait_description(json.loads(report.wait))
    if report.snooze_ms is not None and runs_again:
        hold = "" if report.hold is None else f", hold={report.hold}"
        fields["waits_for"] = f"{report.snooze_ms / 1000:g} s (snoozed{hold})"
    return "task_ended", fields


def _wait_description(wait: dict[str, Any]) -> str:
    return describe_wait(wait.get("signals", ()), children=wait.get("children", False), until=wait.get("until"))
