"""Describes the end of an attempt as a log event. `reporting/events.py` has the text of each event."""

import json
from typing import Any, NamedTuple

from orbit_sdk.encoding.instants import format_instant, parse_instant
from orbit_sdk.models.waits import describe_wait
from orbit_sdk.worker.session.attempts import Attempt


class Event(NamedTuple):
    name: str
    fields: dict[str, Any]


def result_event(attempt: Attempt, task_state: str, now: float) -> Event:
    """Describe a committed result. After a failure, a `task_state` of SCHEDULED or READY means a retry."""
    report = attempt.report
    fields = {
        "handler": attempt.task["handler"],
        **attempt.task_ids,
        "state": task_state,
        "seconds": f"{now - attempt.started_at:.3f}",
    }
    runs_again = task_state in ("SCHEDULED", "READY")
    if report is not None and (report.outcome == "FAILED" or (report.wait and report.code and runs_again)):
        fields |= {"code": report.code, "message": report.message}
        return Event("task_failed", fields | {"attempt": attempt.task.get("attempt"), "will_retry": runs_again})
    if report is not None and report.wait is not None and runs_again:
        wait = json.loads(report.wait)
        signals, children = wait.get("signals", ()), wait.get("children", False)
        # The reported time has a UTC offset that encodes the kind of wait.
        until = format_instant(parse_instant(wait["until"])) if "until" in wait else None
        fields["waits_for"] = describe_wait(signals, children=children, until=until)
    if report is not None and report.snooze_ms is not None and runs_again:
        hold = "" if report.hold is None else f", hold={report.hold}"
        fields["waits_for"] = f"{report.snooze_ms / 1000:g} s (snoozed{hold})"
    return Event("task_ended", fields)


def lost_lease_fields(attempt: Attempt) -> dict[str, Any]:
    """The fields of an event about a lost lease. They include the attempt's timeout if that ended the lease."""
    fields = {"attempt_id": attempt.attempt_id, **attempt.task_ids}
    if attempt.has_timed_out and (timeout_ms := attempt.task.get("attempt_timeout_ms")) is not None:
        fields["timeout"] = f"{timeout_ms / 1000:g}"
    return fields
