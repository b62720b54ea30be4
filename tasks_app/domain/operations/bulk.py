"""Runs one operation over a fixed selection of tasks, in batches, with a result for each task.

The selection is what the operator was shown. It is confirmed under a key, so that a form sent twice is one operation,
with one audit entry. A run goes on where the last one stopped: each replay has a key of its own and each dismissal
names the revision that was seen, so that a run that died between a task and the note about it does nothing twice.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from django.db.models import QuerySet

from tasks_app import ids
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor
from tasks_app.domain.tasks import replays
from tasks_app.domain.tenants.credentials import Principal, operator_of
from tasks_app.errors import IdempotencyConflict, InvalidArgument, OrbitError, Unavailable, first_or_not_found
from tasks_app.instants import to_datetime
from tasks_app.models import BulkOperation, BulkVerb, Task
from tasks_app.transactions import AWAY, Tx, unit, unit_with_insert

SELECTED_MAX: Final = 5000
BATCH_MAX: Final = 50  # results are noted at least so often


@dataclass(frozen=True, slots=True)
class Seen:
    """A task as it was when the selection was drawn."""

    task_id: str
    revision: int


@dataclass(frozen=True, slots=True)
class Result:
    """`text` is the id of the new task of a replay, or why it was refused; empty for a dismissal that was done."""

    is_done: bool
    text: str


@dataclass(frozen=True, slots=True)
class Operation:
    """`items` are (task id, namespace id, revision seen) in order; `results` has those that were tried."""

    bulk_id: str
    verb: BulkVerb
    actor: str
    reason: str
    priority: int | None
    items: tuple[tuple[str, str, int], ...]
    results: dict[str, Result]

    @property
    def done(self) -> int:
        return sum(result.is_done for result in self.results.values())

    @property
    def refused(self) -> int:
        return len(self.results) - self.done

    @property
    def is_over(self) -> bool:
        return len(self.results) == len(self.items)


def confirm(actor: Actor, verb: BulkVerb, seen: Sequence[Seen], *, key: str, reason: str, priority: int | None) -> str:
    """Keeps the selection; nothing is done to any task yet. The same key again gives the same operation.

    Raises InvalidArgument (nothing or too much selected) and IdempotencyConflict (the key means another selection).
    """
    if not 1 <= len(seen) <= SELECTED_MAX:
        raise InvalidArgument.field("selection", f"must be 1 to {SELECTED_MAX} tasks", minimum=1, maximum=SELECTED_MAX)

    def run(tx: Tx) -> str:
        asked = {"verb": verb, "actor": actor.name, "reason": reason, "priority": priority}
        found = BulkOperation.objects.filter(form_key=key).first()
        if found is not None:
            if any(getattr(found, name) != value for name, value in asked.items()):
                raise IdempotencyConflict(details=[{"field": "key", "reason": "was used with other content"}])
            return found.bulk_id
        namespaces = _namespaces([one.task_id for one in seen])
        items = [[one.task_id, namespaces[one.task_id], one.revision] for one in seen if one.task_id in namespaces]
        if not items:
            raise InvalidArgument.field("selection", "none of the tasks is there any more")
        now = to_datetime(tx.now_us)
        made = BulkOperation.objects.create(
            bulk_id=ids.new_id(tx.now_us), form_key=key, selection=json.dumps(items), results="{}",
            selected=len(items), created_at=now, updated_at=now, **asked,
        )  # fmt: skip
        audit.write(
            tx, actor, f"tasks.bulk_{verb.value.lower()}", "bulk", made.bulk_id, reason=reason,
            data={"selected": len(items), "priority": priority},
        )  # fmt: skip
        return made.bulk_id

    # The same form may be sent twice at once.
    return unit_with_insert(run, unique="bulk_form_key_unique", on_unknown=lambda: unit(run))


def _namespaces(task_ids: Sequence[str]) -> dict[str, str]:
    """Task id -> namespace id of those of the tasks that are there."""
    found: dict[str, str] = {}
    for start in range(0, len(task_ids), 500):
        some = Task.objects.filter(task_id__in=task_ids[start : start + 500])
        found |= dict(some.values_list("task_id", "namespace_id"))
    return found


def namespaces_of(task_ids: Sequence[str]) -> set[str]:
    """The namespaces of those of the tasks that are there."""
    return set(_namespaces(task_ids).values())


def look(bulk_id: str) -> Operation:
    """Raises NotFound."""
    return _read(BulkOperation.objects.all(), bulk_id)


def run(actor: Actor, bulk_id: str, *, is_over: Callable[[], bool]) -> Operation:
    """Does the verb to what was not tried yet, in order, until `is_over`; gives what is known then.

    A task that refuses has its refusal as its result. If the database does not answer, the run stops and nothing is
    noted of that task. Raises NotFound.
    """
    operation = look(bulk_id)
    principals: dict[str, Principal] = {}
    batch: dict[str, Result] = {}
    for task_id, namespace_id, revision in operation.items:
        if is_over():
            break
        if task_id in operation.results:
            continue
        try:
            if namespace_id not in principals:
                principals[namespace_id] = operator_of(namespace_id)
            batch[task_id] = Result(True, _act(operation, principals[namespace_id], task_id, revision, actor))
        except (Unavailable, *AWAY):
            break
        except OrbitError as error:
            batch[task_id] = Result(False, error.message)
        if len(batch) >= BATCH_MAX:
            _note(bulk_id, batch)
            batch = {}
    return _note(bulk_id, batch) if batch else look(bulk_id)


def _act(operation: Operation, principal: Principal, task_id: str, revision: int, actor: Actor) -> str:
    if operation.verb is BulkVerb.DISMISS:
        replays.dismiss(principal, task_id, revision=revision, reason=operation.reason, actor=actor)
        return ""
    key = f"{operation.bulk_id}-{task_id}"
    return replays.replay(principal, task_id, key=key, priority=operation.priority, actor=actor).task_id


def _note(bulk_id: str, batch: dict[str, Result]) -> Operation:
    """Adds results; the first result of a task stays, so that two runs at once agree."""

    def run(tx: Tx) -> Operation:
        known = _read(BulkOperation.objects.select_for_update(), bulk_id)
        results = {**batch, **known.results}
        done = sum(result.is_done for result in results.values())
        BulkOperation.objects.filter(bulk_id=bulk_id).update(
            results=json.dumps({task_id: [result.is_done, result.text] for task_id, result in results.items()}),
            done=done,
            refused=len(results) - done,
            updated_at=tx.now_us,
        )
        return replace(known, results=results)

    return unit(run, on_unknown=lambda: unit(run))


def _read(rows: QuerySet[BulkOperation], bulk_id: str) -> Operation:
    row = first_or_not_found(rows.filter(bulk_id=bulk_id), "no such bulk operation")
    return Operation(
        bulk_id,
        BulkVerb(row.verb),
        row.actor,
        row.reason,
        row.priority,
        tuple((task_id, namespace_id, revision) for task_id, namespace_id, revision in json.loads(row.selection)),
        {task_id: Result(is_done, text) for task_id, (is_done, text) in json.loads(row.results).items()},
    )
