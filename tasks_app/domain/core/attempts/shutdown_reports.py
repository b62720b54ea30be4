"""Holds back the report that a worker's shutdown has ended an attempt, until one more lease has passed.

A statement or request that the attempt had sent may still be running elsewhere, so the task keeps its keys.
"""

import json
from typing import NamedTuple

from tasks_app.domain.core.attempts.renewing import lease_end
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.instants import from_datetime
from tasks_app.models import Attempt
from tasks_app.rules.attempt_items import AttemptRef, ErrorReport, FinishItem
from tasks_app.rules.endings import DRAIN_EXPIRED, Report


class StoredReport(NamedTuple):
    item: FinishItem
    digest: bytes
    stopped_at: int


def is_shutdown_report(item: FinishItem) -> bool:
    return item.outcome is Report.LEASE_ENDED and item.error is not None and item.error.code == DRAIN_EXPIRED


def store(ledger: Ledger, row: TaskRow, item: FinishItem, digest: bytes) -> None:
    now_us = ledger.tx.now_us
    ledger.note_attempt(item.ref.attempt_id, stopped_at=now_us, report_digest=digest, error=item.error_json())
    ledger.note(row, changes={"lease_until": max(lease_end(row, now_us), row.lease_until or 0)})


def read(row: TaskRow) -> StoredReport:
    assert row.attempt_id is not None
    attempt = Attempt.objects.values_list("error", "report_digest", "stopped_at")
    error_text, digest, stopped_at = attempt.get(pk=row.attempt_id)
    assert error_text is not None and digest is not None and stopped_at is not None
    error = json.loads(error_text)
    details = json.dumps(error["details"]) if "details" in error else None
    ref = AttemptRef(row.task_id, row.attempt_id, row.fencing_token, row.namespace_id)
    item = FinishItem(ref, outcome=Report.LEASE_ENDED, error=ErrorReport(error["code"], error["message"], details))
    return StoredReport(item, bytes(digest), from_datetime(stopped_at))
