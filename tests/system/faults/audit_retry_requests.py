"""Checks that a task that is not safe to repeat was retried only when its handler raised Retry."""

import json

from tests.system.faults.auditor import Database, Report


def audit_retry_requests(database: Database) -> Report:
    report = Report()
    for task_id, is_on_request, data in database.rows(
        "SELECT t.task_id, t.retry_on_request, e.data FROM orbit_event e JOIN orbit_task t ON t.task_id = e.task_id"
        " WHERE e.type = 'RETRY_SCHEDULED' AND t.retry_mode <> 'SAFE'"
    ):
        if is_on_request and json.loads(data).get("error_code") == "RETRY":
            report.counts["retries on request"] += 1
        elif "until" in json.loads(data):  # The attempt reported a wait, as after Celery's `self.retry()`.
            report.counts["retries as waits"] += 1
        elif json.loads(data).get("reason") == "NOT_DELIVERED":  # It never ran. The books would show its work twice.
            report.counts["undone starts"] += 1
        else:
            report.faults.append(f"task {task_id} is not safe to repeat, but was retried after {data}")
    return report
