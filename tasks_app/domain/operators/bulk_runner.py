"""Runs bulk operations in short steps, taking turns among them.

A server leases an operation for one step by moving its `run_at` ahead. If the server dies, another continues when the
lease ends. At the end of its step, the server updates the row only if the column still has the time that it set. So a
step never undoes a stop or another server's lease.
"""

import time
from typing import Final

from django.db.models import QuerySet

from tasks_app.databases.transactions import Tx, run_idempotent_transaction, run_transaction
from tasks_app.domain import audit
from tasks_app.domain.operators import bulk
from tasks_app.domain.operators.project_users import project_operator
from tasks_app.domain.operators.rights import current_operator
from tasks_app.errors import NotFound, PermissionDenied
from tasks_app.instants import US_PER_SECOND, to_datetime
from tasks_app.models import BulkOperation

STEP_SECONDS: Final = 1.0  # also how long a stop or a withdrawn permission takes to have an effect
LEASE_SECONDS: Final = 30


def step() -> bool:
    """Works on the operation that has waited longest. Returns whether there may be more to do at once."""
    running = BulkOperation.objects.filter(BulkOperation.IS_RUNNING).order_by("run_at")
    first = running.values_list("bulk_id", "run_by", "run_role", "run_application_id").first()
    if first is None:
        return False
    bulk_id, user_name, role, application_id = (value or "" for value in first)
    leased_rows = run_transaction(lambda tx: _lease(tx, bulk_id, user_name))
    if leased_rows is None:
        return False
    operator = project_operator(user_name, role, application_id) if role else current_operator(user_name)
    until = time.monotonic() + STEP_SECONDS
    try:
        remaining = bulk.run(operator, bulk_id, is_over=lambda: time.monotonic() >= until).remaining
    except PermissionDenied, NotFound:
        run_idempotent_transaction(lambda tx: _deny(tx, leased_rows, bulk_id, user_name))
        return True
    # A step ends early with tasks left only if the database is unavailable. The caller should then pause.
    was_interrupted = remaining > 0 and time.monotonic() < until
    # If tasks remain, the next step is due now, behind the operations that have waited longer.
    run_idempotent_transaction(lambda tx: leased_rows.update(run_at=tx.now_us if remaining else None))
    return not was_interrupted


def _lease(tx: Tx, bulk_id: str, user_name: str) -> QuerySet[BulkOperation] | None:
    """Returns a query that matches the operation while this lease holds, or None if the operation is taken."""
    operation = BulkOperation.objects.filter(pk=bulk_id, run_by=user_name)
    lease_until = to_datetime(tx.now_us + LEASE_SECONDS * US_PER_SECOND)
    is_ours = operation.filter(run_at__lte=to_datetime(tx.now_us)).update(run_at=lease_until)
    return operation.filter(run_at=lease_until) if is_ours else None


def _deny(tx: Tx, leased: QuerySet[BulkOperation], bulk_id: str, user_name: str) -> None:
    if leased.update(run_at=None, is_denied=True):
        reason = f"{user_name} does not have permission for this operation"
        audit.write(tx, audit.SYSTEM, "bulk.stop", "bulk", bulk_id, reason=reason)
