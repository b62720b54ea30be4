"""Stores the selection of a bulk operation, and runs it in short batches, with a result for each task.

A task whose revision has changed since it was selected is skipped, except by a cancellation.

Operations take turns. A server leases one for a step by moving its `run_at` ahead. If the server dies, another
continues when the lease ends. At the end of its step, the server updates the row only if the column still has the time
that it set. So a step never undoes a stop or another server's lease.
"""

import json
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import batched, groupby
from typing import Any, Final, NamedTuple

from django.db.models import Expression, F, QuerySet
from django.db.models.functions import Greatest

from tasks_app import ids
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import (
    Tx,
    reading,
    run_idempotent_transaction,
    run_insert_transaction,
    run_transaction,
)
from tasks_app.domain import audit, unknown
from tasks_app.domain.audit import Actor
from tasks_app.domain.controls import bulk_actions
from tasks_app.domain.controls.bulk_actions import IsOver
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.core.submission.submission import Receipt
from tasks_app.domain.operators.rights import (
    Operator,
    Right,
    clean_reason,
    current_operator,
    project_operator,
    require_own_namespace,
)
from tasks_app.domain.queries.tree_links import children_first
from tasks_app.domain.tenants.credentials import operator_of
from tasks_app.domain.workflows.trees import Cancel, Cancellations, Outcome, Scope
from tasks_app.errors import (
    IdempotencyConflict,
    InvalidArgument,
    NotFound,
    OrbitError,
    PermissionDenied,
    RevisionConflict,
    first_or_not_found,
)
from tasks_app.instants import US_PER_SECOND, to_datetime
from tasks_app.models import BulkOperation, BulkVerb, Task

SELECTED_MAX: Final = 100_000
PART_MAX: Final = 5000
BATCH_MAX: Final = 50
RIGHTS: Final = {
    BulkVerb.REPLAY: Right.REPLAY_MANY,
    BulkVerb.DISMISS: Right.DISMISS_MANY,
    BulkVerb.CANCEL: Right.CANCEL_MANY,
    BulkVerb.RESOLVE: Right.RECONCILE,
    BulkVerb.RUN_NOW: Right.RUN_NOW_MANY,
}
DECISIONS: Final = [decision.value for decision in unknown.DECISIONS]
CANCEL_REQUESTED: Final = "CANCEL_REQUESTED"
NOT_CANCELABLE: Final = "the task had already finished"
CHANGED: Final = {
    BulkVerb.REPLAY: "somebody dismissed or changed the task after it was selected",
    BulkVerb.DISMISS: "somebody dismissed or changed the task after it was selected",
    BulkVerb.RESOLVE: "the task was resolved or changed after it was selected",
    BulkVerb.RUN_NOW: "the task has run or changed since it was selected",
}
_NOT_FINAL: Final = (Outcome.DEFERRED, Outcome.UNFINISHED)

STEP_SECONDS: Final = 1.0  # also how long a stop or a withdrawn permission takes to have an effect
LEASE_SECONDS: Final = 30


class Result(NamedTuple):
    is_done: bool
    text: str  # a refusal's reason, a replay's ID, CANCEL_REQUESTED, or empty


class _Item(NamedTuple):
    task_id: str
    namespace_id: str
    revision: int


@dataclass(frozen=True, slots=True)
class Progress:
    parts: Sequence[BulkOperation]

    @property
    def operation(self) -> BulkOperation:
        return self.parts[0]

    @property
    def selected(self) -> int:
        return sum(part.selected for part in self.parts)

    @property
    def done(self) -> int:
        return sum(part.done for part in self.parts)

    @property
    def refused(self) -> int:
        return sum(part.refused for part in self.parts)

    @property
    def remaining(self) -> int:
        return self.selected - self.done - self.refused

    @property
    def is_running(self) -> bool:
        return self.operation.run_at is not None and self.remaining > 0

    @property
    def cancel_requested(self) -> int:
        return sum(part.cancel_requested for part in self.parts)

    @property
    def children_canceled(self) -> int:
        return sum(part.children_canceled for part in self.parts)


def confirm(
    operator: Operator,
    verb: BulkVerb,
    seen: Mapping[str, int],
    *,
    key: str,
    reason: str,
    priority: int | None = None,
    children: bool = False,
    decision: str | None = None,
    left_out: int = 0,
) -> str:
    """Stores a selection for the servers to run, and returns the operation's ID. The same key returns the same ID.

    `seen` maps each task's ID to the revision that the operator saw, and `left_out` counts the further tasks that
    matched. Raises IdempotencyConflict if the key belongs to a different operation.
    """
    operator.require(RIGHTS[verb])
    if verb is BulkVerb.RESOLVE and decision not in DECISIONS:
        raise InvalidArgument.field("decision", f"must be one of {', '.join(DECISIONS)}")
    if len(seen) > SELECTED_MAX:
        raise InvalidArgument.field("selection", f"must be 1 to {SELECTED_MAX} tasks", minimum=1, maximum=SELECTED_MAX)
    namespaces = dict(columns_of(list(seen), "task_id", "namespace_id"))
    _require_own(operator, namespaces.values())
    reason = clean_reason(reason)
    options = {"priority": priority, "children": children, "decision": decision}
    # A repeated request must have the same values in these columns.
    request_columns = {"verb": verb, "actor": operator.name, "reason": reason, **options}
    ordered_ids = list(seen)
    if verb is BulkVerb.REPLAY:
        # A replayed workflow reads its children's outcomes, so they are replayed first.
        with reading() as tx:
            ordered_ids = children_first(tx, ordered_ids)  # Unselected descendants are dropped below.
    items = [_Item(task_id, namespaces[task_id], seen[task_id]) for task_id in ordered_ids if task_id in namespaces]

    def run(tx: Tx) -> str:
        earlier = BulkOperation.objects.filter(form_key=key, part=0).first()
        if earlier is not None:
            if any(getattr(earlier, name) != value for name, value in request_columns.items()):
                raise IdempotencyConflict(
                    details=[{"field": "key", "reason": "was already used with different content"}]
                )
            return earlier.bulk_id
        if not items:
            raise InvalidArgument.field("selection", "none of the tasks exists any more")
        bulk_id = _create_parts(tx, key, items, left_out=left_out, **request_columns)
        BulkOperation.objects.filter(pk=bulk_id).update(run_at=tx.now_us, **_operator_columns(operator))
        data = {"selected": len(items), **options, "left_out": left_out}
        audit.write(tx, operator.actor, f"tasks.bulk_{verb.lower()}", "bulk", bulk_id, reason=reason, data=data)
        return bulk_id

    # The same form may be sent twice at once.
    return run_insert_transaction(run, unique="bulk_part_unique", on_unknown=lambda: run_transaction(run))


def _operator_columns(operator: Operator) -> dict[str, str | None]:
    """`run_step` derives the operator's current permissions from these columns."""
    application_id = None
    if operator.project_role and operator.application_ids:
        application_id = min(operator.application_ids)  # A project's user has exactly one.
    return {"run_by": operator.name, "run_role": operator.project_role, "run_application_id": application_id}


def _create_parts(tx: Tx, key: str, items: Sequence[_Item], **columns: Any) -> str:
    now, part_ids = to_datetime(tx.now_us), []
    for number, selection in enumerate(batched(items, PART_MAX, strict=False)):
        part = BulkOperation.objects.create(
            bulk_id=ids.new_id(tx.now_us),
            form_key=key,
            part=number,
            selection=json.dumps(selection),
            results="{}",
            selected=len(selection),
            created_at=now,
            updated_at=now,
            **columns,
        )
        part_ids.append(part.bulk_id)
    return part_ids[0]


def stop(operator: Operator, bulk_id: str) -> None:
    def run(tx: Tx) -> None:
        if BulkOperation.objects.filter(BulkOperation.IS_RUNNING, pk=bulk_id).update(run_at=None):
            audit.write(tx, operator.actor, "bulk.stop", "bulk", bulk_id)

    if get(operator, bulk_id).remaining:
        run_idempotent_transaction(run)


def resume(operator: Operator, bulk_id: str) -> None:
    progress = get(operator, bulk_id)

    def run(tx: Tx) -> None:
        stopped = BulkOperation.objects.filter(~BulkOperation.IS_RUNNING, pk=bulk_id)
        if stopped.update(is_denied=False, run_at=tx.now_us, **_operator_columns(operator)):
            audit.write(tx, operator.actor, "bulk.resume", "bulk", bulk_id)

    if progress.remaining:
        run_idempotent_transaction(run)


def columns_of(task_ids: Sequence[str], *columns: str | Expression) -> Iterator[tuple[Any, ...]]:
    for batch in batched(task_ids, 500, strict=False):
        yield from with_ids(Task, batch).values_list(*columns)


def get(operator: Operator, bulk_id: str) -> Progress:
    """Returns the operation's progress, after checking the operator's permission and tenants."""
    keys = BulkOperation.objects.filter(pk=bulk_id).values_list("form_key", flat=True)
    progress = progress_of(first_or_not_found(keys, "no such bulk operation"))
    operator.require(RIGHTS[BulkVerb(progress.operation.verb)])
    if operator.application_ids is not None:
        _require_own(operator, (item.namespace_id for part in progress.parts for item in _items(part)))
    return progress


def progress_of(form_key: str) -> Progress:
    return Progress(
        list(BulkOperation.objects.filter(form_key=form_key).defer("selection", "results").order_by("part"))
    )


def _require_own(operator: Operator, namespace_ids: Iterable[str]) -> None:
    for namespace_id in set(namespace_ids):
        require_own_namespace(operator, namespace_id, "no such namespace")


def _items(part: BulkOperation) -> list[_Item]:
    return [_Item(*item) for item in json.loads(part.selection)]


def results_of(
    progress: Progress, *, only_refused: bool = False, offset: int = 0, limit: int = SELECTED_MAX
) -> dict[str, Result | None]:
    """Returns a page of results, by task ID. A task that has not been tried has the result None."""
    page: list[tuple[str, Result | None]] = []
    for part in progress.parts:
        size = part.refused if only_refused else part.selected
        if offset < size and len(page) < limit:
            results = {task_id: Result(*result) for task_id, result in json.loads(part.results).items()}
            rows = [(item.task_id, results.get(item.task_id)) for item in _items(part)]
            if only_refused:
                rows = [(task_id, result) for task_id, result in rows if result is not None and not result.is_done]
            page += rows[offset:]
        offset = max(0, offset - size)
    return dict(page[:limit])


def run(operator: Operator, bulk_id: str, *, is_over: IsOver) -> Progress:
    """Runs batches until `is_over` or an outage of the database. A rejection is stored as the result of its task."""
    progress = get(operator, bulk_id)
    form_key = progress.operation.form_key
    if progress.operation.verb == BulkVerb.CANCEL:
        is_first_pass_complete = _make_first_pass(progress, operator.actor, is_over)
        if not is_first_pass_complete:
            return progress_of(form_key)
    for part, namespace_id, items in _remaining_batches(progress_of(form_key)):
        results, cancellations = _apply(part, namespace_id, items, operator.actor, is_over, is_final=True)
        if results or cancellations.descendants:
            _store(part.bulk_id, results, cancellations.descendants)
        if len(results) < len(items):
            break
    return progress_of(form_key)


def _make_first_pass(progress: Progress, actor: Actor, is_over: IsOver) -> bool:
    """Continues the first pass of a cancellation, and returns whether that pass is complete.

    Canceling one task can let another selected one start, such as the next of a sequence. So the first pass leaves out
    the tasks whose end would let another start, and `run` cancels them afterwards.
    """
    for part in progress.parts:
        if part.first_pass == part.selected:  # `first_pass` counts the tasks that the pass has handled.
            continue
        position = part.first_pass
        for namespace_id, items in _batches(_by_namespace(_items(part))[position:]):
            results, cancellations = _apply(part, namespace_id, items, actor, is_over, is_final=False)
            # The position advances only up to the first task whose cancel is unfinished.
            handled = len(cancellations.leading([item.task_id for item in items]))
            position += handled
            if cancellations.outcomes:
                _store(part.bulk_id, results, cancellations.descendants, first_pass=position)
            if handled < len(items):
                return False
    return True


def _remaining_batches(progress: Progress) -> Iterator[tuple[BulkOperation, str, Sequence[_Item]]]:
    for part in progress.parts:
        if part.done + part.refused == part.selected:
            continue
        tried = json.loads(part.results)
        remaining = [item for item in _items(part) if item.task_id not in tried]
        for namespace_id, items in _batches(_by_namespace(remaining)):
            yield part, namespace_id, items


def _by_namespace(items: Iterable[_Item]) -> list[_Item]:
    return sorted(items, key=lambda item: item.namespace_id)


def _batches(items: Iterable[_Item]) -> Iterator[tuple[str, Sequence[_Item]]]:
    for namespace_id, group in groupby(items, key=lambda item: item.namespace_id):
        for batch in batched(group, BATCH_MAX, strict=False):
            yield namespace_id, batch


def _apply(
    part: BulkOperation, namespace_id: str, items: Sequence[_Item], actor: Actor, is_over: IsOver, *, is_final: bool
) -> tuple[dict[str, Result], Cancellations]:
    """Runs one batch, and returns the results other than DEFERRED and UNFINISHED.

    `is_final` is False in a cancellation's first pass, which defers the tasks whose end would let another start.
    """
    selection = {} if is_over() else {item.task_id: item.revision for item in items}
    # `get` has checked the operator's permission, so the action runs with full access to the namespace.
    report = bulk_actions.run(operator_of(namespace_id), _verb(part, actor, is_final), selection, is_over=is_over)
    if not report.is_outage:
        report.complete()  # raises the error that stopped the batch, if any
    final = {task_id: result for task_id, result in report.results.items() if result not in _NOT_FINAL}
    return {task_id: _stored(part, result) for task_id, result in final.items()}, report.cancellations


def _verb(part: BulkOperation, actor: Actor, is_final: bool) -> bulk_actions.Verb:
    match BulkVerb(part.verb):
        case BulkVerb.CANCEL:
            scope = Scope.TREE if part.children else Scope.TASK
            return bulk_actions.Cancel(Cancel(actor, part.reason, scope, is_final=is_final))
        case BulkVerb.REPLAY:
            # A replay's idempotency key is this prefix and the task's ID, so a repeated batch creates no second replay.
            return bulk_actions.Replay(actor, part.reason, f"{part.bulk_id}-", part.priority)
        case BulkVerb.RUN_NOW:
            return bulk_actions.RunNow(actor, part.reason)
        case BulkVerb.DISMISS:
            return bulk_actions.Dismiss(actor, part.reason)
        case BulkVerb.RESOLVE:
            return bulk_actions.Reconcile(actor, part.reason, Decision(part.decision))


def _stored(part: BulkOperation, result: bulk_actions.Result) -> Result:
    match result:
        case RevisionConflict():
            return Result(False, CHANGED[BulkVerb(part.verb)])
        case OrbitError():
            return Result(False, result.message)
        case Outcome.SKIPPED:
            return Result(False, NOT_CANCELABLE)
        case Outcome.REQUESTED:
            return Result(True, CANCEL_REQUESTED)
        case Receipt():
            return Result(True, result.task_id)
    return Result(True, "")


def _store(part_id: str, batch: dict[str, Result], descendants: int, *, first_pass: int = 0) -> None:
    """Adds a batch's results to its part. A task's first result is kept, so that concurrent or repeated runs agree."""

    def run(tx: Tx) -> None:
        row = BulkOperation.objects.filter(pk=part_id)
        stored = json.loads(row.select_for_update().values_list("results", flat=True).get())
        results = batch | stored
        is_repeated = bool(batch) and results == stored  # Its descendants were counted the first time.
        done = sum(is_done for is_done, _text in results.values())
        row.update(
            results=json.dumps(results),
            done=done,
            refused=len(results) - done,
            cancel_requested=sum(text == CANCEL_REQUESTED for _is_done, text in results.values()),
            children_canceled=F("children_canceled") + (0 if is_repeated else descendants),
            first_pass=Greatest("first_pass", first_pass),
            updated_at=tx.now_us,
        )

    run_idempotent_transaction(run)


def run_step() -> bool:
    """Runs a step of the operation that has waited longest. Returns whether there may be more to do at once."""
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
        remaining = run(operator, bulk_id, is_over=lambda: time.monotonic() >= until).remaining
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
