"""Describes the end of an attempt as a log event."""

import json
from typing import Any, NamedTuple

from orbit_sdk.models.waits import describe_wait
from orbit_sdk.worker.session.attempts import Attempt


class Event(NamedTuple):
    name: str
    fields: dict[str, Any]


def result_event(attempt: Attempt, task_state: str, now: float) -> Event:
    report = attempt.report
    fields = {
        "handler": attempt.task["handler"],
        **attempt.task_ids,
        "state": task_state,
        "seconds": f"{now - attempt.started_at:.3f}",
    }
    if report is None:
        return Event("task_ended", fields)
    runs_again = task_state in ("SCHEDULED", "READY")
    # This is the backoff of a failed step.
    waits_to_retry = report.wait and report.code and runs_again
    if report.outcome == "FAILED" or waits_to_retry:
        fields |= {"code": report.code, "message": report.message}
        return Event("task_failed", fields | {"attempt": attempt.task.get("attempt"), "will_retry": runs_again})
    if report.wait is not None and runs_again:
        fields["waits_for"] = _wait_description(json.loads(report.wait))
    if report.snooze_ms is not None and runs_again:
        hold = "" if report.hold is None else f", hold={report.hold}"
        fields["waits_for"] = f"{report.snooze_ms / 1000:g} s (snoozed{hold})"
    return Event("task_ended", fields)


def _wait_description(wait: dict[str, Any]) -> str:
    return describe_wait(wait.get("signals", ()), children=wait.get("children", False), until=wait.get("until"))


def lost_lease_fields(attempt: Attempt) -> dict[str, Any]:
    fields = {"attempt_id": attempt.attempt_id, **attempt.task_ids}
    timeout_ms = attempt.task.get("attempt_timeout_ms")
    if attempt.has_timed_out and timeout_ms is not None:
        fields["timeout"] = f"{timeout_ms / 1000:g}"
    return fields
