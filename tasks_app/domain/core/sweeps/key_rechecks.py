"""Rechecks the resource keys whose free permit could not be passed on, because the waiting task's row was locked."""

from functools import partial

from tasks_app.databases.transactions import reading, run_transaction
from tasks_app.domain.fairness import resource_waiters
from tasks_app.models import ResourceKey
from tasks_app.runtime.failure_backoff import FailureBackoff, short_lock_timeout

RECHECK_BATCH = 50

_failing_keys: FailureBackoff[int] = FailureBackoff("resource_key")


def recheck_resource_keys() -> int:
    skipped = _failing_keys.skipped()
    with reading() as tx:
        if not tx.has_due("orbit_resource_key", "recheck_at"):
            return 0
        due = ResourceKey.objects.filter(recheck_at__lte=tx.now_us).order_by("recheck_at")
    due_refs = due.values_list("pk", flat=True)[: RECHECK_BATCH + len(skipped)]
    refs = [ref for ref in due_refs if ref not in skipped]
    for ref in refs:
        try:
            with short_lock_timeout():
                run_transaction(partial(resource_waiters.recheck, resource_ref=ref))
        except Exception as error:
            _failing_keys.failed(ref, error, resource_ref=ref)
        else:
            _failing_keys.succeeded(ref)
    return len(refs)
