"""Runs one operation over a fixed selection of tasks, in batches, with a result for each task.

The selection is the list that the operator saw. It is confirmed with a key, so that submitting the form twice creates
one operation and one audit entry. A run resumes where the previous one stopped. Each replay has its own key and each
dismissal specifies the expected revision, so nothing is done twice if a run crashes before storing a result.
"""

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache
from typing import Any, Final, NamedTuple

from tasks_app import ids
from tasks_app.databases.transactions import AWAY, Tx, run_insert_transaction, run_transaction
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor
from tasks_app.domain.operators.rights import Operator, Right, given_reason, require_own_namespace
from tasks_app.domain.tasks import replays
from tasks_app.domain.tenants.credentials import Principal, operator_of
from tasks_app.errors import IdempotencyConflict, InvalidArgument, OrbitError, Unavailable, first_or_not_found
from tasks_app.instants import to_datetime
from tasks_app.models import BulkOperation, BulkVerb, Task

SELECTED_MAX: Final = 5000
BATCH_MAX: Final = 50  # results are stored at least so often
RIGHTS: Final = {BulkVerb.REPLAY: Right.REPLAY_MANY, BulkVerb.DISMISS: Right.DISMISS_MANY}


class Result(NamedTuple):
    is_done: bool
    text: str  # the id of the new task of a replay, or why it was refused; empty after a dismissal


def confirm(
    operator: Operator, verb: BulkVerb, seen: Mapping[str, int], *, key: str, reason: str, priority: int | None = None
) -> str:
    """Stores a selection (task id -> revision seen) and changes no task. The same key again gives the same operation.

    Raises InvalidArgument (nothing or too much selected) and IdempotencyConflict (the key means another operation).
    """
    operator.require(RIGHTS[verb])
    if not 1 <= len(seen) <= SELECTED_MAX:
        raise InvalidArgument.field("selection", f"must be 1 to {SELECTED_MAX} tasks", minimum=1, maximum=SELECTED_MAX)
    namespaces = dict(columns_of(list(seen), "task_id", "namespace_id"))
    _require_own(operator, namespaces.values())
    reason = given_reason(reason)

    def run(tx: Tx) -> str:
        asked = {"verb": verb, "actor": operator.name, "reason": reason, "priority": priority}
        found = BulkOperation.objects.filter(form_key=key).first()
        if found is not None:
            if any(getattr(found, name) != value for name, value in asked.items()):
                raise IdempotencyConflict(
                    details=[{"field": "key", "reason": "was already used with different content"}]
                )
            return found.bulk_id
        items = [[one, namespaces[one], revision] for one, revision in seen.items() if one in namespaces]
        if not items:
            raise InvalidArgument.field("selection", "none of the tasks exists any more")
        now = to_datetime(tx.now_us)
        made = BulkOperation.objects.create(
            bulk_id=ids.new_id(tx.now_us), form_key=key, selection=json.dumps(items), results="{}",
            selected=len(items), created_at=now, updated_at=now, **asked,
        )  # fmt: skip
        data = {"selected": len(items), "priority": priority}
        audit.write(tx, operator.actor, f"tasks.bulk_{verb.lower()}", "bulk", made.bulk_id, reason=reason, data=data)
        return made.bulk_id

    # The same form may be sent twice at once.
    return run_insert_transaction(run, unique="bulk_form_key_unique", on_unknown=lambda: run_transaction(run))


def columns_of(task_ids: Sequence[str], *columns: str) -> Iterator[tuple[Any, ...]]:
    """Reads those of the tasks that still exist, 500 a statement."""
    for start in range(0, len(task_ids), 500):
        yield from Task.objects.filter(task_id__in=task_ids[start : start + 500]).values_list(*columns)


def get(operator: Operator, bulk_id: str) -> BulkOperation:
    """Raises PermissionDenied without the action's permission, and NotFound if it is missing or another tenant's."""
    operation = first_or_not_found(BulkOperation.objects.filter(pk=bulk_id), "no such bulk operation")
    operator.require(RIGHTS[BulkVerb(operation.verb)])
    _require_own(operator, (namespace_id for _, namespace_id, _ in json.loads(operation.selection)))
    return operation


def _require_own(operator: Operator, namespace_ids: Iterable[str]) -> None:
    for namespace_id in set(namespace_ids):
        require_own_namespace(operator, namespace_id, "no such namespace")


def results_of(operation: BulkOperation) -> dict[str, Result | None]:
    """By task id, in the order of the selection; None for a task that was not tried yet."""
    results = {task_id: Result(*result) for task_id, result in json.loads(operation.results).items()}
    return {task_id: results.get(task_id) for task_id, _, _ in json.loads(operation.selection)}


def run(operator: Operator, bulk_id: str, *, is_over: Callable[[], bool]) -> BulkOperation:
    """Applies the action to the remaining tasks, in order, until `is_over`. Raises the same errors as `get`.

    A rejection is stored as the result of its task. If the database is unavailable, the run stops and that task has no
    result.
    """
    operation = get(operator, bulk_id)
    tried, principal_of = json.loads(operation.results), cache(operator_of)
    batch: dict[str, Result] = {}
    for task_id, namespace_id, revision in json.loads(operation.selection):
        if is_over():
            break
        if task_id in tried:
            continue
        try:
            batch[task_id] = _apply(operation, principal_of(namespace_id), task_id, revision, operator.actor)
        except (Unavailable, *AWAY):
            break
        except OrbitError as error:
            batch[task_id] = Result(False, error.message)
        if len(batch) >= BATCH_MAX:
            _store(bulk_id, batch)
            batch = {}
    if batch:
        _store(bulk_id, batch)
    return BulkOperation.objects.get(pk=bulk_id)


def _apply(operation: BulkOperation, principal: Principal, task_id: str, revision: int, actor: Actor) -> Result:
    if operation.verb == BulkVerb.DISMISS:
        replays.dismiss(principal, task_id, revision=revision, reason=operation.reason, actor=actor)
        return Result(True, "")
    key = f"{operation.bulk_id}-{task_id}"
    replayed = replays.replay(principal, task_id, key=key, priority=operation.priority, actor=actor)
    return Result(True, replayed.task_id)


def _store(bulk_id: str, batch: dict[str, Result]) -> None:
    """Adds results. The first result of a task stays, so that two runs at once agree."""

    def run(tx: Tx) -> None:
        row = BulkOperation.objects.filter(pk=bulk_id)
        results = batch | json.loads(row.select_for_update().get().results)
        done = sum(is_done for is_done, _text in results.values())
        row.update(results=json.dumps(results), done=done, refused=len(results) - done, updated_at=tx.now_us)

    run_transaction(run, on_unknown=lambda: run_transaction(run))
