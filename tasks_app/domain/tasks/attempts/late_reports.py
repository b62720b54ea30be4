"""Answers a report for an attempt that has already ended."""

import json
from collections.abc import Sequence

from tasks_app.databases import dialect
from tasks_app.databases.transactions import Tx
from tasks_app.domain.tasks.ledger.transitions import Ledger
from tasks_app.domain.tasks.ordering import late_attempts
from tasks_app.domain.tasks.records import inquiry_rows
from tasks_app.domain.tasks.records.rows import TaskRow
from tasks_app.models import Task
from tasks_app.rules.attempt_items import Answer, FinishItem, Result
from tasks_app.rules.endings import Report

# The fencing token and the digest of the accepted report, by the IDs of the attempt and its task.
_StoredAttempts = dict[tuple[str, str], tuple[int, bytes | None]]


def stored_attempts(tx: Tx, items: Sequence[FinishItem]) -> _StoredAttempts:
    rows = tx.rows(
        f"SELECT attempt_id, task_id, fencing_token, report_digest FROM orbit_attempt{tx.dialect.force_primary_key()}"
        f" WHERE attempt_id IN ({dialect.placeholders(items)})",
        [item.ref.attempt_id for item in items],
    )
    return {(attempt_id, task_id): (token, digest) for attempt_id, task_id, token, digest in rows}


def finish_late(
    ledger: Ledger, item: FinishItem, digest: bytes, row: TaskRow | None, stored: _StoredAttempts
) -> Result:
    """Handles a report for an attempt that has already ended. The first late report is stored for operators."""
    tx, ref = ledger.tx, item.ref
    token, accepted_digest = stored.get((ref.attempt_id, ref.task_id), (None, None))
    if row is None or row.namespace_id != ref.namespace_id or token != ref.fencing_token:
        return Result(ref.attempt_id, Answer.LOST)
    if accepted_digest is not None and bytes(accepted_digest) == digest:
        return Result(ref.attempt_id, Answer.ALREADY, state=row.state, revision=row.revision)
    # If the task is UNKNOWN, its inquiry is put off: the attempt was active just now, so it is too early to ask.
    inquiry_rows.restart_wait(tx, row, ref)
    if item.outcome is Report.LEASE_ENDED:  # This report has no outcome, so only the attempt's end is recorded.
        ledger.also(*late_attempts.ended_statement(ref.attempt_id))
        return Result(ref.attempt_id, Answer.LOST)
    report = {"outcome": item.outcome.name, "result": item.result, "error": item.error_json()}
    if row.is_sensitive and Task.objects.filter(pk=row.task_id, erased_at__isnull=False).exists():
        report = {"outcome": item.outcome.name}  # Erasure runs only once, so a result or error would stay forever.
    ledger.also(
        "UPDATE orbit_attempt SET late_report = %s, late_report_at = %s WHERE attempt_id = %s AND late_report IS NULL",
        [json.dumps(report, ensure_ascii=False), tx.now_us, ref.attempt_id],
    )
    return Result(ref.attempt_id, Answer.LOST)
