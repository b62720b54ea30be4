"""Authorizes exports of tasks and records them in the audit log."""

from collections.abc import Mapping

from tasks_app import ids
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain import audit
from tasks_app.domain.operators.rights import Operator, Right


def record_task_export(
    operator: Operator, *, file_format: str, with_payloads: bool, filters: Mapping[str, str]
) -> None:
    """Raises PermissionDenied. Call this before reading any task, so that an interrupted export is recorded too."""
    operator.require(Right.EXPORT_TASKS)
    if with_payloads:
        operator.require(Right.READ_PAYLOAD)
    data = {"format": file_format, "with_payloads": with_payloads, "filters": dict(filters)}

    def run(tx: Tx) -> None:
        audit.write(tx, operator.actor, "tasks.export", "export", ids.new_id(tx.now_us), data=data)

    run_transaction(run)
