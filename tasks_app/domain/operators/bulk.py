"""Applies one action to a fixed selection of tasks, in batches, with a result for each task.

An operator can select more tasks than one request could handle, so the work runs in the background:

1. `confirm` stores the selection. The form has a key, so submitting it twice creates one operation and one audit entry.
2. A periodic job (`bulk_runner.py`) calls `run` again and again, each time for a short *step*. `run` applies the action
   to the tasks that have no result yet, and stores their results batch by batch.
3. The admin site reads `get` and `results_of`, and can `stop` and `resume` the operation.

Each replay has its own idempotency key, and the other actions are idempotent, so nothing is done twice if a step
crashes before storing a result. A task whose revision has changed since it was selected is skipped, except by a
cancellation.

A large selection is stored in several rows, called *parts*, so that storing a batch never rewrites all results. The
parts' keys are `key`, `key:0001`, `key:0002` and so on. The first part gives the operation its ID. It also has the time
of the next step, in the column that `verb.step_column` names. That time is NULL once the operation is stopped or
complete.
"""

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import groupby
from typing import Any, Final, NamedTuple

from django.db.models import Expression, F, Q
from django.db.models.functions import Greatest

from tasks_app import ids
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import (
    UNAVAILABLE_ERRORS,
    Tx,
    reading,
    run_idempotent_transaction,
    run_insert_transaction,
    run_transaction,
)
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor
from tasks_app.domain.operators.rights import Operator, Right, clean_reason, require_own_namespace
from tasks_app.domain.tasks.controls import replays, run_now
from tasks_app.domain.tasks.queries.replay_order import children_first
from tasks_app.domain.tasks.unknown import bulk_reconciliation
from tasks_app.domain.tasks.unknown.reconciliation import Decision
from tasks_app.domain.tasks.workflows.trees import Cancel, Cancellations, Outcome, Scope, cancel_tasks
from tasks_app.domain.tenants.credentials import Principal, operator_of
from tasks_app.errors import (
    IdempotencyConflict,
    InvalidArgument,
    OrbitError,
    RevisionConflict,
    Unavailable,
    first_or_not_found,
)
from tasks_app.instants import to_datetime
from tasks_app.models import BulkOperation, BulkVerb, Task

SELECTED_MAX: Final = 100_000
PART_MAX: Final = 5000  # tasks in one part
BATCH_MAX: Final = 50  # results are stored after at most this many tasks
PART_SEPARATOR: Final = ":"
FIRST_PART_SUFFIX: Final = f"{PART_SEPARATOR}0000"  # 1.8.0 to 1.10.0 stored it on the first part of a RUN_NOW.
RIGHTS: Final = {
    BulkVerb.REPLAY: Right.REPLAY_MANY,
    BulkVerb.DISMISS: Right.DISMISS_MANY,
    BulkVerb.CANCEL: Right.CANCEL_MANY,
    BulkVerb.RESOLVE: Right.RECONCILE,
    BulkVerb.RUN_NOW: Right.RUN_NOW_MANY,
}
DECISIONS: Final = (Decision.SUCCEEDED.value, Decision.FAILED.value, Decision.RETRY.value)
CANCEL_REQUESTED: Final = "CANCEL_REQUESTED"
NOT_CANCELABLE: Final = "the task had already finished"
CHANGED: Final = "somebody dismissed or changed the task after it was selected"
NOT_AS_SELECTED: Final = "the task was resolved or changed after it was selected"


class Result(NamedTuple):
    is_done: bool  # False if the action was refused
    text: str  # the reason for a refusal, the ID of a replay's new task, CANCEL_REQUESTED, or empty


class _Item(NamedTuple):
    task_id: str
    namespace_id: str
    revision: int


@dataclass(frozen=True, slots=True)
class Progress:
    """An operation, with the totals of all its parts."""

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
    def next_step_at(self) -> datetime | None:
        """The time of the next step. It is in `step_at` for RUN_NOW, and in `run_at` for the other verbs."""
        at: datetime | None = self.operation.run_at or self.operation.step_at
        return at

    @property
    def is_running(self) -> bool:
        return self.next_step_at is not None and self.remaining > 0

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

    `seen` maps each selected task's ID to the revision that the operator saw.

    `priority` is for REPLAY, `decision` for RESOLVE, and `children` makes CANCEL include descendants. `left_out` is the
    number of further tasks that matched. Raises InvalidArgument if the selection is empty or too large, and
    IdempotencyConflict if the key belongs to a different operation.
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
        # A workflow's selected children are replayed before the workflow itself.
        with reading() as tx:
            ordered_ids = children_first(
                tx, ordered_ids
            )  # The unselected descendants that this adds are dropped below.
    items = [_Item(task_id, namespaces[task_id], seen[task_id]) for task_id in ordered_ids if task_id in namespaces]

    def run(tx: Tx) -> str:
        earlier = BulkOperation.objects.filter(form_key__in=[key, key + FIRST_PART_SUFFIX]).first()
        if earlier is not None:
            if any(getattr(earlier, name) != value for name, value in request_columns.items()):
                raise IdempotencyConflict(
                    details=[{"field": "key", "reason": "was already used with different content"}]
                )
            return earlier.bulk_id
        if not items:
            raise InvalidArgument.field("selection", "none of the tasks exists any more")
        bulk_id = _create_parts(tx, key, items, left_out=left_out, **request_columns)
        BulkOperation.objects.filter(pk=bulk_id).update(**{verb.step_column: tx.now_us}, **_operator_columns(operator))
        data = {"selected": len(items), **options, "left_out": left_out}
        audit.write(tx, operator.actor, f"tasks.bulk_{verb.lower()}", "bulk", bulk_id, reason=reason, data=data)
        return bulk_id

    # The same form may be sent twice at once.
    return run_insert_transaction(run, unique="bulk_form_key_unique", on_unknown=lambda: run_transaction(run))


def _operator_columns(operator: Operator) -> dict[str, str | None]:
    """Returns the columns from which `bulk_runner.py` works out the operator's permissions before each step."""
    application_id = None
    if operator.project_role and operator.application_ids:
        application_id = min(operator.application_ids)  # A project's user has exactly one.
    return {"run_by": operator.name, "run_role": operator.project_role, "run_application_id": application_id}


def _create_parts(tx: Tx, key: str, items: Sequence[_Item], **columns: Any) -> str:
    """Stores the selection in rows of up to `PART_MAX` tasks, and returns the ID of the first.

    The key of each later part ends in its number.
    """
    now, part_ids = to_datetime(tx.now_us), []
    for number, start in enumerate(range(0, len(items), PART_MAX)):
        selection = items[start : start + PART_MAX]
        part = BulkOperation.objects.create(
            bulk_id=ids.new_id(tx.now_us),
            form_key=f"{key}{PART_SEPARATOR}{number:04}" if number else key,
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
    """Stops a running operation after its current step. Raises the same errors as `get`."""

    def run(tx: Tx) -> None:
        if BulkOperation.objects.filter(BulkOperation.IS_RUNNING, pk=bulk_id).update(run_at=None, step_at=None):
            audit.write(tx, operator.actor, "bulk.stop", "bulk", bulk_id)

    if get(operator, bulk_id).remaining:
        run_idempotent_transaction(run)


def resume(operator: Operator, bulk_id: str) -> None:
    """Continues a stopped operation in this operator's name. Raises the same errors as `get`."""
    progress = get(operator, bulk_id)
    column = BulkVerb(progress.operation.verb).step_column

    def run(tx: Tx) -> None:
        stopped = BulkOperation.objects.filter(~BulkOperation.IS_RUNNING, pk=bulk_id)
        if stopped.update(is_denied=False, **{column: tx.now_us}, **_operator_columns(operator)):
            audit.write(tx, operator.actor, "bulk.resume", "bulk", bulk_id)

    if progress.remaining:
        run_idempotent_transaction(run)


def columns_of(task_ids: Sequence[str], *columns: str | Expression) -> Iterator[tuple[Any, ...]]:
    """Reads the tasks that still exist, 500 per statement."""
    for start in range(0, len(task_ids), 500):
        yield from with_ids(Task, task_ids[start : start + 500]).values_list(*columns)


def get(operator: Operator, bulk_id: str) -> Progress:
    """Returns the operation's progress.

    Raises PermissionDenied without the action's permission, and NotFound if it is missing or another tenant's.
    """
    keys = BulkOperation.objects.filter(pk=bulk_id).values_list("form_key", flat=True)
    progress = progress_of(first_or_not_found(keys, "no such bulk operation"))
    operator.require(RIGHTS[BulkVerb(progress.operation.verb)])
    if operator.application_ids is not None:
        _require_own(operator, (item.namespace_id for part in progress.parts for item in _items(part)))
    return progress


def progress_of(form_key: str) -> Progress:
    """Finds an operation by the key of any of its parts. Selections and results are loaded only on access."""
    key = form_key.partition(PART_SEPARATOR)[0]
    later_parts = Q(form_key__range=(f"{key}{PART_SEPARATOR}0000", f"{key}{PART_SEPARATOR}9999"))
    parts = BulkOperation.objects.filter(Q(form_key=key) | later_parts).defer("selection", "results")
    return Progress(sorted(parts, key=lambda part: part.form_key))


def _require_own(operator: Operator, namespace_ids: Iterable[str]) -> None:
    for namespace_id in set(namespace_ids):
        require_own_namespace(operator, namespace_id, "no such namespace")


def _items(part: BulkOperation) -> list[_Item]:
    return [_Item(*item) for item in json.loads(part.selection)]


def results_of(
    progress: Progress, *, only_refused: bool = False, offset: int = 0, limit: int = SELECTED_MAX
) -> dict[str, Result | None]:
    """Returns results by task ID, in the order of the selection. A task that has not been tried has None."""
    page: list[tuple[str, Result | None]] = []
    for part in progress.parts:
        # `offset` counts from the start of the current part. A part that lies outside the page is not loaded.
        size = part.refused if only_refused else part.selected
        if offset < size and len(page) < limit:
            results = {task_id: Result(*result) for task_id, result in json.loads(part.results).items()}
            rows = [(item.task_id, results.get(item.task_id)) for item in _items(part)]
            if only_refused:
                rows = [(task_id, result) for task_id, result in rows if result is not None and not result.is_done]
            page += rows[offset:]
        offset = max(0, offset - size)
    return dict(page[:limit])


def run(operator: Operator, bulk_id: str, *, is_over: Callable[[], bool]) -> Progress:
    """Applies the action to the remaining tasks, in order, until `is_over`. Raises the same errors as `get`.

    `is_over()` says that the step's time is used up. A rejection is stored as the result of its task. If the database
    is unavailable, the run stops, and the next run tries that task again.
    """
    progress = get(operator, bulk_id)
    form_key = progress.operation.form_key
    if progress.operation.verb == BulkVerb.CANCEL:
        is_first_pass_complete = _make_first_pass(progress, operator.actor, is_over)
        if not is_first_pass_complete:
            return progress_of(form_key)
    for part, namespace_id, items in _remaining_batches(progress_of(form_key)):
        # `get` has checked the operator's permission, so the action runs with full access to the namespace.
        results, descendants = _apply_to_batch(part, operator_of(namespace_id), items, operator.actor, is_over)
        if results or descendants:
            _store(part.bulk_id, results, descendants)
        if len(results) < len(items):  # The time is up, or the database is unavailable.
            break
    return progress_of(form_key)


def _make_first_pass(progress: Progress, actor: Actor, is_over: Callable[[], bool]) -> bool:
    """Continues the first pass of a cancellation, and returns whether that pass is complete.

    Canceling one task can let another start, such as the next task of a sequence. That other task may be selected too,
    and must not start. So the first pass leaves out the tasks whose end would let another start. They get no result
    yet, and `run` cancels them afterwards, as the second pass.
    """
    for part in progress.parts:
        if part.first_pass == part.selected:
            continue
        position = part.first_pass  # how many of the part's tasks the first pass has handled
        for namespace_id, items in _batches(_by_namespace(_items(part))[position:]):
            cancellations = _cancel_batch(part, operator_of(namespace_id), items, actor, is_over, is_final=False)
            # The batch can stop early. `leading` returns the tasks before the first one that it has not handled.
            handled = len(cancellations.leading([item.task_id for item in items]))
            position += handled
            if cancellations.outcomes:
                _store(part.bulk_id, _results_of_cancel(cancellations), cancellations.descendants, first_pass=position)
            if handled < len(items):
                return False
    return True


def _remaining_batches(progress: Progress) -> Iterator[tuple[BulkOperation, str, list[_Item]]]:
    """Yields (part, namespace ID, items) for the tasks that have no result."""
    for part in progress.parts:
        if part.done + part.refused == part.selected:
            continue
        tried = json.loads(part.results)
        remaining = [item for item in _items(part) if item.task_id not in tried]
        for namespace_id, items in _batches(_by_namespace(remaining)):
            yield part, namespace_id, items


def _by_namespace(items: Iterable[_Item]) -> list[_Item]:
    """Sorts by namespace. The order within each stays the same."""
    return sorted(items, key=lambda item: item.namespace_id)


def _batches(items: Iterable[_Item]) -> Iterator[tuple[str, list[_Item]]]:
    for namespace_id, group in groupby(items, key=lambda item: item.namespace_id):
        own = list(group)
        for start in range(0, len(own), BATCH_MAX):
            yield namespace_id, own[start : start + BATCH_MAX]


def _apply_to_batch(
    part: BulkOperation, principal: Principal, items: Sequence[_Item], actor: Actor, is_over: Callable[[], bool]
) -> tuple[dict[str, Result], int]:
    """Applies the part's action. Returns the results by task ID, and the number of descendants that were canceled.

    Tasks that were not tried, because the time is up or the database is unavailable, have no result.
    """
    if part.verb == BulkVerb.CANCEL:
        cancellations = _cancel_batch(part, principal, items, actor, is_over, is_final=True)
        return _results_of_cancel(cancellations), cancellations.descendants
    if part.verb == BulkVerb.RUN_NOW:
        return _run_now(part, principal, items, actor, is_over), 0
    return _apply_one_by_one(part, principal, items, actor, is_over), 0


def _apply_one_by_one(
    part: BulkOperation, principal: Principal, items: Sequence[_Item], actor: Actor, is_over: Callable[[], bool]
) -> dict[str, Result]:
    """Dismisses, resolves or replays the tasks, and returns their results."""
    results: dict[str, Result] = {}
    for task_id, _, revision in items:
        if is_over():
            break
        try:
            if part.verb == BulkVerb.DISMISS:
                replays.dismiss(principal, task_id, revision=revision, reason=part.reason, actor=actor)
                results[task_id] = Result(True, "")
            elif part.verb == BulkVerb.RESOLVE:
                bulk_reconciliation.resolve(
                    principal, task_id, Decision(part.decision), revision=revision, reason=part.reason, actor=actor
                )
                results[task_id] = Result(True, "")
            else:
                key = f"{part.bulk_id}-{task_id}"
                receipt = replays.replay(
                    principal,
                    task_id,
                    key=key,
                    priority=part.priority,
                    revision=revision,
                    reason=part.reason,
                    actor=actor,
                )
                results[task_id] = Result(True, receipt.task_id)
        except (Unavailable, *UNAVAILABLE_ERRORS):
            break
        except RevisionConflict:
            results[task_id] = Result(False, NOT_AS_SELECTED if part.verb == BulkVerb.RESOLVE else CHANGED)
        except OrbitError as error:
            results[task_id] = Result(False, error.message)
    return results


def _cancel_batch(
    part: BulkOperation,
    principal: Principal,
    items: Sequence[_Item],
    actor: Actor,
    is_over: Callable[[], bool],
    *,
    is_final: bool,
) -> Cancellations:
    """Cancels the tasks. `is_final` is False in the first pass. The result is empty if nothing could be done."""
    if is_over():
        return Cancellations()
    scope = Scope.TREE if part.children else Scope.TASK
    cancel = Cancel(actor, part.reason, scope, is_final=is_final)
    try:
        return cancel_tasks(principal, {item.task_id: cancel for item in items}, is_over=is_over)
    except (Unavailable, *UNAVAILABLE_ERRORS):
        return Cancellations()


def _results_of_cancel(cancellations: Cancellations) -> dict[str, Result]:
    results = {
        Outcome.CANCELED: Result(True, ""),
        Outcome.REQUESTED: Result(True, CANCEL_REQUESTED),
        Outcome.SKIPPED: Result(False, NOT_CANCELABLE),
    }
    return {task_id: results[outcome] for task_id, outcome in cancellations.outcomes.items() if outcome in results}


def _run_now(
    part: BulkOperation, principal: Principal, items: Sequence[_Item], actor: Actor, is_over: Callable[[], bool]
) -> dict[str, Result]:
    if is_over():
        return {}
    revisions = {item.task_id: item.revision for item in items}
    try:
        refusals = run_now.run_many_now(principal, revisions, reason=part.reason, actor=actor)
    except (Unavailable, *UNAVAILABLE_ERRORS):
        return {}
    # Each task has the reason why it was refused, or None if it was not.
    return {task_id: Result(refusal is None, refusal or "") for task_id, refusal in refusals.items()}


def _store(part_id: str, batch: dict[str, Result], descendants: int, *, first_pass: int = 0) -> None:
    """Adds a batch's results to a part. The first result of a task is kept, so that two concurrent runs agree.

    `descendants` is the number that the batch has canceled, and `first_pass` the position that a first pass has
    reached.
    """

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

    # Storing a batch twice is harmless, so the transaction is repeated if the outcome of its commit is unknown.
    run_transaction(run, on_unknown=lambda: run_transaction(run))
