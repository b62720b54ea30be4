"""Answers a late report: either a repeated one, or one whose lease had expired.

The latter does not end the task here, but the first is stored, so that operators can see what happened.
"""

import json
from collections.abc import Sequence
from typing import NamedTuple

from tasks_app.databases import dialect
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records import inquiry_rows, late_attempts
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.models import Task
from tasks_app.rules.attempt_items import Answer, FinishItem, Result
from tasks_app.rules.endings import Report


class _StoredAttempt(NamedTuple):
    fencing_token: int
    report_digest: bytes | None  # of the report that ended the attempt, if one did


class LateReports:
    def __init__(self, ledger: Ledger, items: Sequence[FinishItem]) -> None:
        self._ledger = ledger
        self._items = items
        self._attempts: dict[tuple[str, str], _StoredAttempt] | None = None

    def answer(self, item: FinishItem, digest: bytes, row: TaskRow | None) -> Result:
        ledger, ref = self._ledger, item.ref
        if self._attempts is None:  # After an outage every report is late, so one query serves the whole batch.
            self._attempts = self._read_attempts()
        attempt = self._attempts.get((ref.attempt_id, ref.task_id))
        if row is None or row.namespace_id != ref.namespace_id:
            return Result(ref.attempt_id, Answer.LOST)
        if attempt is None or attempt.fencing_token != ref.fencing_token:
            return Result(ref.attempt_id, Answer.LOST)
        if attempt.report_digest is not None and bytes(attempt.report_digest) == digest:
            return Result(ref.attempt_id, Answer.ALREADY, state=row.state, revision=row.revision)
        # The attempt was active just now, so it is too early for an inquiry.
        inquiry_rows.restart_wait(ledger.tx, row, ref)
        if item.outcome is Report.LEASE_ENDED:
            ledger.also(*late_attempts.ended_statement(ref.attempt_id))
        else:
            self._store(item, row)
        return Result(ref.attempt_id, Answer.LOST)

    def _read_attempts(self) -> dict[tuple[str, str], _StoredAttempt]:
        tx = self._ledger.tx
        table = f"orbit_attempt{tx.dialect.force_primary_key()}"
        rows = tx.rows(
            f"SELECT attempt_id, task_id, fencing_token, report_digest FROM {table}"
            f" WHERE attempt_id IN ({dialect.placeholders(self._items)})",
            [item.ref.attempt_id for item in self._items],
        )
        return {(attempt_id, task_id): _StoredAttempt(token, digest) for attempt_id, task_id, token, digest in rows}

    def _store(self, item: FinishItem, row: TaskRow) -> None:
        report = {"outcome": item.outcome.name, "result": item.result, "error": item.error_json()}
        if row.is_sensitive and Task.objects.filter(pk=row.task_id, erased_at__isnull=False).exists():
            report = {"outcome": item.outcome.name}  # Erasure runs only once, so a result or error would stay forever.
        self._ledger.also(
            "UPDATE orbit_attempt SET late_report = %s, late_report_at = %s"
            " WHERE attempt_id = %s AND late_report IS NULL",
            [json.dumps(report, ensure_ascii=False), self._ledger.tx.now_us, item.ref.attempt_id],
        )
