"""Applies a storage node's report in one transaction, which is committed before the report is acknowledged.

The node resends a report until it is acknowledged, so each leaves a *receipt* by which a repeat is recognized.

Reports can be late or repeated, so `decide` follows the rules in docs/lifecycle/node-protocol.md. The answer to a
delete command is recognized by the deletion's own operation id, and its revision is not checked.
"""

from enum import Enum, auto
from functools import partial
from typing import NamedTuple

from lifecycle_app import evidence
from lifecycle_app.domain import transitions
from lifecycle_app.domain.storage_nodes import Connected
from lifecycle_app.domain.transitions import DATABASE_ERRORS, AuditContext, ReportedRows
from lifecycle_app.limits import batches
from lifecycle_app.models import Delivery, LifecycleTask, OperationIntent, ReportReceipt, StorageNode
from lifecycle_app.node_protocol.messages import ReportedTask, TaskReport
from lifecycle_app.states import DISPLAY_STATUSES, NOT_CERTAIN, AckResult, DisplayStatus, IntentState, NodeStatus
from lifecycle_app.telemetry import logger
from tasks_app import ids
from tasks_app.databases import crash_points
from tasks_app.databases.transactions import Tx, run_insert_transaction, run_transaction
from tasks_app.domain.audit import SYSTEM
from tasks_app.ids import is_id
from tasks_app.instants import to_datetime


class IgnoredBecause(Enum):
    """Why an entry changed nothing. It is still acknowledged, so that the node stops resending it."""

    UNKNOWN_GID = auto()
    TOMBSTONE = auto()
    DELETE_PENDING = auto()
    OTHER_STORAGE_NODE = auto()
    OTHER_GENERATION = auto()
    NO_OPERATION_ID = auto()  # The entry has none, and the intent is not marked as legacy.
    NOT_CERTAIN = auto()
    OLD_REVISION = auto()
    NOT_DELETING = auto()  # The entry confirms a deletion that nobody requested.
    NOTHING_SAID = auto()  # The entry has neither a status nor a progress.


# A report does not change an UNKNOWN intent, but suggests that the upstream did accept it, so it is kept as evidence.
# It need not have an operation id, because the node may have got the gid from the upstream.
_IS_EVIDENCE = (IgnoredBecause.NOT_CERTAIN, IgnoredBecause.NO_OPERATION_ID)


def apply_report(node: Connected, report: TaskReport) -> AckResult | None:
    """Returns the result to acknowledge, or None if nothing was committed: then the node sends the report again."""
    run = partial(_apply_once, node=node, report=report)
    try:
        # A lost COMMIT response needs no special handling, because a repeated report finds its receipt.
        result = run_insert_transaction(run, unique="report_receipt_unique", on_unknown=lambda: run_transaction(run))
    except DATABASE_ERRORS:
        logger.exception("a report could not be applied; it is not acknowledged", extra={"storage_node": node.name})
        return None
    crash_points.point("lifecycle.report.committed")
    return result


def _apply_once(tx: Tx, node: Connected, report: TaskReport) -> AckResult:
    receipt = {"storage_node_id": node.storage_node_id, "report_id": report.report_id}
    if report.report_id is not None and ReportReceipt.objects.filter(**receipt).exists():
        return AckResult.DUPLICATE
    result = _apply_entries(tx, node, report)
    if report.report_id is not None:
        now = to_datetime(tx.now_us)
        ReportReceipt.objects.create(receipt_id=ids.new_id(tx.now_us), result=result, created_at=now, **receipt)
    StorageNode.objects.filter(pk=node.storage_node_id).update(last_seen_at=tx.now_us)
    crash_points.point("lifecycle.report.before_commit")
    return result


def _apply_entries(tx: Tx, node: Connected, report: TaskReport) -> AckResult:
    gids = sorted({entry.gid for entry in report.tasks})
    intents, tasks = _lock_downloads(node.namespace_id, gids)
    ids_in_use = _taken_operation_ids(report, intents)
    progress_changes = ReportedRows()
    result = AckResult.IGNORED
    for entry in report.tasks:
        intent, task = intents.get(entry.gid), tasks.get(entry.gid)
        adoptable = entry.operation_id not in ids_in_use
        decision = decide(intent, task, entry, report.revision, node.storage_node_id, adoptable=adoptable)
        if isinstance(decision, IgnoredBecause):
            if intent is not None and intent.state == IntentState.UNKNOWN and decision in _IS_EVIDENCE:
                transitions.add_evidence(tx, intent, evidence.Kind.REPORT, _facts(node, entry, report.revision))
            continue
        result = AckResult.APPLIED
        if intent is None:
            intent = intents[entry.gid] = transitions.adopt(tx, tasks[entry.gid], operation_id=entry.operation_id)
            ids_in_use.add(intent.operation_id)
        if isinstance(decision, Move):
            progress_changes.move(intent, tasks[entry.gid], *decision)
        elif decision is DeleteAnswer.CONFIRMED:
            context = AuditContext(SYSTEM, "operation.deleted", data={"storage_node": node.name})
            transitions.mark_deleted(tx, intent, context)
        else:
            facts = {"storage_node": node.name, "error": entry.error}
            transitions.add_evidence(tx, intent, evidence.Kind.NODE_ERROR, facts)
            transitions.set_status(tx, intent, tasks[entry.gid], DisplayStatus.DELETE_FAILED, delivery=Delivery.SETTLED)
    progress_changes.write(tx, node.storage_node_id)
    return result


def _lock_downloads(namespace_id: str, gids: list[int]) -> tuple[dict[int, OperationIntent], dict[int, LifecycleTask]]:
    intents = _lock_by_gid(OperationIntent, namespace_id, gids)
    tasks = _lock_by_gid(LifecycleTask, namespace_id, gids)
    # A missing intent cannot be locked, and another transaction may have added it while this one waited for the row.
    intents |= _lock_by_gid(OperationIntent, namespace_id, sorted(tasks.keys() - intents.keys()))
    return intents, tasks


def _taken_operation_ids(report: TaskReport, intents: dict[int, OperationIntent]) -> set[str]:
    """Returns the ids that an adoption cannot use, because other intents have them."""
    reported_ids = []
    for entry in report.tasks:
        if entry.operation_id and entry.gid not in intents and ids.is_id(entry.operation_id):
            reported_ids.append(entry.operation_id)
    ids_in_use: set[str] = set()
    for batch in batches(reported_ids):
        ids_in_use.update(OperationIntent.objects.filter(operation_id__in=batch).values_list("operation_id", flat=True))
    return ids_in_use


def _lock_by_gid[Row: (OperationIntent, LifecycleTask)](
    model: type[Row], namespace_id: str, gids: list[int]
) -> dict[int, Row]:
    rows = model.objects.select_for_update().order_by("gid")
    return {row.gid: row for batch in batches(gids) for row in rows.of_gids(namespace_id, batch)}


def _facts(node: Connected, entry: ReportedTask, revision: int | None) -> evidence.Facts:
    facts = {
        "storage_node": node.name,
        "revision": revision,
        "names_operation": False if entry.operation_id is None else None,  # stored only if the entry has no id
        "status": entry.status,
        "progress": entry.progress,
        "error": entry.error,
    }
    return {name: value for name, value in facts.items() if value is not None}


class DeleteAnswer(Enum):
    CONFIRMED = auto()
    FAILED = auto()  # The row and the intent stay, and a retry uses the same operation id.


class Move(NamedTuple):
    status: DisplayStatus
    progress: int
    last_revision: int


Decision = IgnoredBecause | Move | DeleteAnswer


def decide(
    intent: OperationIntent | None,
    task: LifecycleTask | None,
    entry: ReportedTask,
    revision: int | None,
    storage_node_id: str,
    *,
    adoptable: bool = True,
) -> Decision:
    """Returns what one entry of a report does to its download, without changing anything.

    `revision` is None for a legacy message. `adoptable` is false if another gid's intent has the entry's operation id.
    """
    if intent is not None and intent.state == IntentState.DELETED:
        return IgnoredBecause.TOMBSTONE
    if task is None:
        return IgnoredBecause.UNKNOWN_GID
    belongs_to_other_node = task.storage_node_id is not None and task.storage_node_id != storage_node_id
    if intent is not None and intent.state == IntentState.DELETE_PENDING:
        if not _answers_deletion(entry, intent):
            return IgnoredBecause.DELETE_PENDING
        if belongs_to_other_node:
            return IgnoredBecause.OTHER_STORAGE_NODE
        # A confirmation with an error is contradictory. Treating it as a failure is the safe choice.
        return DeleteAnswer.CONFIRMED if entry.error is None else DeleteAnswer.FAILED
    if belongs_to_other_node:
        return IgnoredBecause.OTHER_STORAGE_NODE
    if intent is None:
        # The imported row's new intent would take the entry's operation id, so that id must be valid and unused.
        if entry.operation_id is not None and not (adoptable and is_id(entry.operation_id)):
            return IgnoredBecause.OTHER_GENERATION
        return _move(task, entry, revision, last_revision=0)
    if entry.operation_id is not None and entry.operation_id != intent.operation_id:
        return IgnoredBecause.OTHER_GENERATION
    if entry.operation_id is None and not intent.legacy:
        return IgnoredBecause.NO_OPERATION_ID
    if intent.state in NOT_CERTAIN:
        return IgnoredBecause.NOT_CERTAIN
    if revision is not None and revision <= intent.last_revision:
        return IgnoredBecause.OLD_REVISION
    return _move(task, entry, revision, last_revision=intent.last_revision)


def _answers_deletion(entry: ReportedTask, intent: OperationIntent) -> bool:
    has_outcome = entry.deleted or entry.error is not None
    return entry.operation_id == intent.delete_operation_id and has_outcome


def _move(task: LifecycleTask, entry: ReportedTask, revision: int | None, *, last_revision: int) -> Decision:
    if entry.deleted:
        # A row is removed only after a committed request to delete it, and this row has none.
        return IgnoredBecause.NOT_DELETING
    if entry.status is None and entry.progress is None:
        return IgnoredBecause.NOTHING_SAID
    status = DISPLAY_STATUSES[entry.status] if entry.status is not None else DisplayStatus(task.status)
    progress = task.progress if entry.progress is None else entry.progress
    if entry.status is NodeStatus.COMPLETE and entry.progress is None:
        progress = 100
    return Move(status, progress, last_revision if revision is None else revision)
