"""Sends a signal (a named message) to one task. It is recorded like a finished step, and ends a wait for it."""

import hashlib
import json

from tasks_app import ids
from tasks_app.contract.signal_limits import reached_limit
from tasks_app.databases import crash_points
from tasks_app.databases.transactions import Tx, run_insert_transaction, run_transaction
from tasks_app.domain.audit import Actor
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records.rows import TaskRow, lock_own, wrong_state
from tasks_app.domain.core.submission import duplicates
from tasks_app.domain.queries.tree_links import chains
from tasks_app.domain.tenants.credentials import Principal, authorize
from tasks_app.domain.workflows import steps, waits
from tasks_app.errors import AlreadyExists, IdempotencyConflict, limit_reached
from tasks_app.limits import SIGNAL_PREFIX, step_entry_bytes
from tasks_app.models import IdempotencyRecord, Operation, Step, Task
from tasks_app.observability import telemetry
from tasks_app.states import FINAL_STATES, Action, EventType, StepState
from tasks_app.wire.strict_json import canonical, parse_document


def signal(
    principal: Principal, task_id: str, name: str, payload: str, *, key: str, actor: Actor, reason: str | None = None
) -> None:
    """`payload` is JSON text. The signal of a replayed task goes to its latest replay."""
    content = hashlib.sha256(canonical(parse_document(payload))).hexdigest()
    digest = hashlib.sha256(json.dumps([task_id, name, content]).encode()).digest()
    identity = {"namespace_id": principal.namespace_id, "operation": Operation.TASK_SIGNAL, "idempotency_key": key}
    records = IdempotencyRecord.objects.filter(**identity)
    # `after_commit` would not do for the metric: if COMMIT succeeds but its reply is lost, no callback runs.
    has_recorded = False

    def run(tx: Tx) -> None:
        nonlocal has_recorded
        caller = authorize(tx, principal, Action.TASKS_SIGNAL)
        # This waits for an uncommitted request with the same key. On some databases, the locking read below would not.
        duplicates.lock_key(tx, caller.namespace_id, Operation.TASK_SIGNAL, key)
        earlier = records.select_for_update().first()
        is_key_free = earlier is not None and _was_discarded(earlier, task_id, name)
        if not is_key_free and _is_repeat(caller, earlier, digest):
            return
        row = lock_own(tx, caller, task_id)
        while row.replayed_as is not None:  # A replay has a higher ID, so this keeps the lock order.
            row = lock_own(tx, caller, row.replayed_as)
        ledger = Ledger(tx)
        if is_key_free:
            records.delete()
        # Locking an absent record locks nothing, so a call with the same key may have committed while we waited.
        if _is_repeat(caller, records.first(), digest):
            return
        _deliver(ledger, row, name, payload)
        receipt = {"task_id": row.task_id, "queue_id": row.queue_id, "created_at": tx.now_us}
        IdempotencyRecord.objects.create(record_id=ids.new_id(tx.now_us), digest=digest, **identity, **receipt)
        ledger.write_audit(actor, "task.signal", row, reason=reason, data={"signal": name})
        ledger.flush()
        has_recorded = True
        crash_points.point("signal.before_commit")

    # Repeating `run` is safe, because it changes nothing once it finds the idempotency record.
    run_insert_transaction(run, unique="idempotency_key_unique", on_unknown=lambda: run_transaction(run))
    crash_points.point("signal.committed")
    if has_recorded:
        telemetry.SIGNALS.inc()


def _was_discarded(record: IdempotencyRecord, task_id: str, name: str) -> bool:
    """Whether the key has delivered this signal to a task whose unfinished replay has started over without it.

    Senders derive the key from the ID that they have stored, so they could otherwise never send that signal again.
    """
    *originals, latest = chains([task_id], "replayed_as")[task_id]
    if record.task_id not in originals:
        return False
    received = Step.objects.filter(task_id__in=[record.task_id, latest], name=SIGNAL_PREFIX + name)
    is_missing = list(received.values_list("task_id", flat=True)) == [record.task_id]
    return is_missing and Task.objects.filter(pk=latest, finished_at=None).exists()


def _is_repeat(caller: Principal, record: IdempotencyRecord | None, digest: bytes) -> bool:
    if record is None:
        return False
    caller.require_queue(record.queue_id or "")
    if bytes(record.digest) != digest:
        raise IdempotencyConflict.about("idempotency_key", "was already used with different content")
    return True


def _deliver(ledger: Ledger, row: TaskRow, name: str, payload: str) -> None:
    if row.state in FINAL_STATES:
        raise wrong_state(row, "must be unfinished", f"the task has ended: it is {row.state.value}")
    step_name = SIGNAL_PREFIX + name
    task_steps = steps.load(ledger.tx, [(row, step_name)])[row.task_id]
    if step_name in task_steps.steps:
        raise AlreadyExists.about("name", "was already sent", "the task has already received this signal")
    wait = waits.current(ledger.tx, row)
    is_awaited = wait is not None and name in json.loads(wait.signals)
    added_bytes = step_entry_bytes(step_name, steps.result_bytes(payload))
    totals = task_steps.totals
    if limit := reached_limit(totals.signals, totals.signal_bytes, added_bytes, is_awaited=is_awaited):
        raise limit_reached(limit.name, limit.message, maximum=limit.maximum, current=limit.current)
    task_steps.put(step_name, StepState.SIGNAL, payload)
    changes = steps.write(ledger, [task_steps])[row.task_id]
    ledger.note(row, event=EventType.SIGNALED, data={"signal": name}, changes=changes)
    if is_awaited:
        waits.wake(ledger, row)
