"""Reads operations for the API, and stores favourites. An operation is an intent plus its visible row, if any.

A row without an intent predates intents. It was submitted, but has no generation and so no `operation_id`. It is shown
with an unsaved intent until its first report or its deletion creates a real one.
"""

from collections.abc import Collection

from django.db.models import Exists, OuterRef

from lifecycle_app.domain import transitions
from lifecycle_app.models import Delivery, Favorite, LifecycleTask, OperationIntent
from lifecycle_app.states import IntentState
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.errors import NotFound
from tasks_app.instants import to_datetime

ABSENT = "no such operation"
_OLD_ROW = "-"  # in a cursor; sorts below every operation id


def get(namespace_id: str, gid: int) -> OperationIntent:
    """One operation, tombstones included. Raises NotFound."""
    if intent := OperationIntent.objects.of(namespace_id, gid).select_related("task__storage_node").first():
        return intent
    if task := LifecycleTask.objects.of(namespace_id, gid).select_related("storage_node").first():
        return _of_old_row(task)
    raise NotFound(ABSENT)


def page(
    namespace_id: str, states: Collection[str], requester: str | None, *, limit: int, behind: str | None
) -> tuple[list[OperationIntent], str | None]:
    """Up to `limit` operations, newest generation first, then rows that never had one; and the next cursor, if any."""
    intents = OperationIntent.objects.select_related("task__storage_node").filter(namespace_id=namespace_id)
    has_intent = Exists(OperationIntent.objects.filter(namespace_id=OuterRef("namespace_id"), gid=OuterRef("gid")))
    # Nothing is delivered for a row without an intent, so there are few rows to scan.
    old_rows = LifecycleTask.objects.filter(~has_intent, namespace_id=namespace_id, delivery=Delivery.NONE)
    if states:
        intents = intents.filter(state__in=states)
    if requester is not None:
        intents, old_rows = intents.filter(task__requester=requester), old_rows.filter(requester=requester)
    if behind is not None and behind.startswith(_OLD_ROW):
        intents, old_rows = intents.none(), old_rows.filter(task_id__lt=behind.removeprefix(_OLD_ROW))
    elif behind is not None:
        intents = intents.filter(operation_id__lt=behind)
    found = list(intents.order_by("-operation_id")[: limit + 1])
    if len(found) <= limit and (not states or IntentState.SUBMITTED in states):
        found += map(_of_old_row, old_rows.select_related("storage_node").order_by("-pk")[: limit + 1 - len(found)])
    if len(found) <= limit:
        return found, None
    last = found[limit - 1]
    return found[:limit], last.operation_id or f"{_OLD_ROW}{last.task_id}"


def add_favorite(namespace_id: str, gid: int, requester: str) -> tuple[Favorite, bool]:
    """Returns the favourite and whether it was created. Raises NotFound for an unknown or deleted gid."""

    def run(tx: Tx) -> tuple[Favorite, bool]:
        # Hold the intent's lock, so that no favourite is added after a deletion has cleared them.
        transitions.lock_intent(namespace_id, gid)
        if not LifecycleTask.objects.of(namespace_id, gid).exists():
            raise NotFound(ABSENT)
        return Favorite.objects.get_or_create(
            namespace_id=namespace_id, gid=gid, requester=requester, defaults={"created_at": to_datetime(tx.now_us)}
        )

    return run_transaction(run, on_unknown=lambda: run_transaction(run))


def remove_favorite(namespace_id: str, gid: int, requester: str) -> None:
    def run(tx: Tx) -> None:
        transitions.lock_intent(namespace_id, gid)
        Favorite.objects.of(namespace_id, gid).filter(requester=requester).delete()

    run_transaction(run, on_unknown=lambda: run_transaction(run))


def _of_old_row(task: LifecycleTask) -> OperationIntent:
    intent = OperationIntent(gid=task.gid, operation_id="", state=IntentState.SUBMITTED, legacy=True, task=task)
    intent.created_at, intent.updated_at = task.created_at, task.updated_at
    return intent
