"""Reads the lifecycle app's operations for the API, and stores favourites.

An *operation* is a download, which an integer *gid* identifies. Its *intent* is the authoritative record, and its
visible *row*, if it has one, is a `LifecycleTask`. A *generation* is one life of a gid, from creation to deletion, and
has its own operation id. A *tombstone* is a DELETED intent, which has no row.

An *old row* predates intents, and so has none. It was submitted, but has no generation and no `operation_id`. It is
shown with an unsaved intent until its first report or its deletion creates a real one.

`run_transaction` calls `on_unknown` if the response to COMMIT is lost.
"""

import heapq
from collections.abc import Collection

from django.db.models import Exists, OuterRef, QuerySet, Subquery

from lifecycle_app.domain import transitions
from lifecycle_app.models import Delivery, Favorite, LifecycleTask, OperationIntent
from lifecycle_app.states import IntentState
from tasks_app.databases.index_hints import using_index
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.errors import NotFound
from tasks_app.instants import to_datetime

ABSENT = "no such operation"
_OLD_ROW = "-"  # begins a cursor that has reached the rows without an intent; sorts below every operation id
_FIRST_SEARCH_ROWS = 250  # the first limit that `_of_requester` tries
_NEWEST_FIRST = OperationIntent.objects.select_related("task__storage_node").order_by("-operation_id")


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
    """Returns up to `limit` operations after the cursor `behind`, and the next cursor if there are more.

    Intents come first, newest generation first. The rows that have no intent ("old rows") follow.
    """
    intents: QuerySet[OperationIntent] = _NEWEST_FIRST.filter(namespace_id=namespace_id)
    has_intent = Exists(OperationIntent.objects.filter(namespace_id=OuterRef("namespace_id"), gid=OuterRef("gid")))
    # A row without an intent always has `delivery` NONE, and few others do, so that condition shortens the scan.
    old_rows = LifecycleTask.objects.filter(~has_intent, namespace_id=namespace_id, delivery=Delivery.NONE)
    if states:
        intents = intents.filter(state__in=states)
    if requester is not None:
        old_rows = old_rows.filter(requester=requester)
    if behind is not None and behind.startswith(_OLD_ROW):
        intents = intents.none()
        old_rows = old_rows.filter(task_id__lt=behind.removeprefix(_OLD_ROW))
    elif behind is not None:
        intents = intents.filter(operation_id__lt=behind)
    if requester is not None:
        intents = _of_requester(intents, namespace_id, requester, limit + 1)
    found = list(intents[: limit + 1])
    # Old rows fill the rest of the page. They all count as SUBMITTED.
    if len(found) <= limit and (not states or IntentState.SUBMITTED in states):
        found += map(_of_old_row, old_rows.select_related("storage_node").order_by("-pk")[: limit + 1 - len(found)])
    if len(found) <= limit:
        return found, None
    last = found[limit - 1]
    return found[:limit], last.operation_id or f"{_OLD_ROW}{last.task_id}"  # An old row's operation id is "".


def _of_requester(
    intents: QuerySet[OperationIntent], namespace_id: str, requester: str, count: int
) -> QuerySet[OperationIntent]:
    """Narrows the intents, which are newest first, to a selection that has the requester's first `count`.

    No index has both the requester and the order. For a requester with few rows, it is cheapest to read them all. For
    one with many, the namespace's newest intents probably include enough of theirs. This tries both ways with a limit
    on the rows to read, and doubles the limit until one of them succeeds.
    """
    of_requester = LifecycleTask.objects.filter(namespace_id=namespace_id, requester=requester)
    rows = using_index(of_requester, "lifecycle_task_of_requester")
    requester_of_row = Subquery(LifecycleTask.objects.filter(pk=OuterRef("task_id")).values("requester"))
    own_intents = intents.alias(requester=requester_of_row).filter(requester=requester)
    size = _FIRST_SEARCH_ROWS
    # While the requester has more than `size` rows, look for theirs among the newest `size` intents.
    while rows[: size + 1].count() > size:
        boundary = intents.values_list("operation_id", flat=True)[size : size + 1].first()
        if boundary is None:  # There are at most `size` intents, so it is cheap to read them all.
            return own_intents
        newest = own_intents.filter(operation_id__gt=boundary)
        if len(newest.values_list("pk")[:count]) == count:
            return newest
        size *= 2
    # The requester has at most `size` rows. Read the operation id of each, which is NULL without a matching intent.
    intent_of_row = using_index(intents.filter(gid=OuterRef("gid")).order_by(), "intent_gid_unique")
    operation_ids = rows.values_list(Subquery(intent_of_row.values("operation_id")), flat=True)
    newest_ids = heapq.nlargest(count, filter(None, operation_ids))
    return _NEWEST_FIRST.filter(operation_id__in=newest_ids)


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
    """Returns an unsaved intent that stands for a row without one."""
    intent = OperationIntent(gid=task.gid, operation_id="", state=IntentState.SUBMITTED, legacy=True, task=task)
    intent.created_at, intent.updated_at = task.created_at, task.updated_at
    return intent
