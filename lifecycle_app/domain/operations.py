"""Reads operations for the API, and stores favourites.

The API always shows intents, so an imported download gets an unsaved one, whose operation id is empty.
"""

import heapq
from collections.abc import Collection

from django.db.models import Exists, OuterRef, QuerySet, Subquery

from lifecycle_app.domain import transitions
from lifecycle_app.models import Delivery, Favorite, LifecycleTask, OperationIntent
from lifecycle_app.states import IntentState
from tasks_app.databases.index_hints import Opaque, using_index
from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.errors import NotFound
from tasks_app.instants import to_datetime

ABSENT = "no such operation"
# A cursor is the last operation id of a page. Among imported downloads, it is this prefix and the last `task_id`.
_IMPORTED_PREFIX = "-"
_FIRST_SEARCH_ROWS = 250
_NEWEST_FIRST = OperationIntent.objects.select_related("task__storage_node").order_by("-operation_id")


def get(namespace_id: str, gid: int) -> OperationIntent:
    if intent := OperationIntent.objects.of(namespace_id, gid).select_related("task__storage_node").first():
        return intent
    if task := LifecycleTask.objects.of(namespace_id, gid).select_related("storage_node").first():
        return _unsaved_intent(task)
    raise NotFound(ABSENT)


def page(
    namespace_id: str, states: Collection[str], requester: str | None, *, limit: int, behind: str | None
) -> tuple[list[OperationIntent], str | None]:
    """Intents come first, newest first, and imported downloads follow. `behind` is the previous page's cursor."""
    intents: QuerySet[OperationIntent] = _NEWEST_FIRST
    imported = _imported_downloads(namespace_id, requester)
    if states:
        intents = intents.filter(state__in=states)
    if behind is not None and behind.startswith(_IMPORTED_PREFIX):
        intents = intents.none()
        imported = imported.filter(task_id__lt=behind.removeprefix(_IMPORTED_PREFIX))
    elif behind is not None:
        intents = intents.filter(operation_id__lt=behind)

    fetch_count = limit + 1
    if requester is None:
        intents = intents.filter(namespace_id=namespace_id)
    else:
        intents = _of_requester(intents, namespace_id, requester, fetch_count)
    operations = list(intents[:fetch_count])
    includes_imported = not states or IntentState.SUBMITTED in states  # They all count as SUBMITTED.
    if len(operations) < fetch_count and includes_imported:
        operations += map(
            _unsaved_intent, imported.select_related("storage_node").order_by("-pk")[: fetch_count - len(operations)]
        )
    if len(operations) < fetch_count:
        return operations, None
    return operations[:limit], _cursor_of(operations[limit - 1])


def _cursor_of(intent: OperationIntent) -> str:
    is_imported = not intent.operation_id
    return f"{_IMPORTED_PREFIX}{intent.task_id}" if is_imported else intent.operation_id


def _imported_downloads(namespace_id: str, requester: str | None) -> QuerySet[LifecycleTask]:
    has_intent = Exists(OperationIntent.objects.filter(namespace_id=OuterRef("namespace_id"), gid=OuterRef("gid")))
    # Every imported download has `Delivery.NONE`, and few others do, so the condition shortens the scan.
    downloads = LifecycleTask.objects.filter(~has_intent, namespace_id=Opaque(namespace_id), delivery=Delivery.NONE)
    return downloads if requester is None else downloads.filter(requester=requester)


def _of_requester(
    intents: QuerySet[OperationIntent], namespace_id: str, requester: str, count: int
) -> QuerySet[OperationIntent]:
    """Narrows `intents` to those of one namespace and requester. The result includes at least the newest `count`.

    A plain filter could read the whole namespace, because the requester is a column of the row and the sort key is a
    column of the intent. So the search begins with the newest intents if the requester has many downloads, and
    otherwise reads all their downloads.
    """
    unhinted = LifecycleTask.objects.filter(namespace_id=namespace_id, requester=requester)
    downloads = using_index(unhinted, "lifecycle_task_of_requester")
    among_newest = _search_newest_intents(intents.filter(namespace_id=namespace_id), downloads, requester, count)
    if among_newest is not None:
        return among_newest
    return _search_all_downloads(intents.filter(namespace_id=Opaque(namespace_id)), downloads, count)


def _search_newest_intents(
    intents: QuerySet[OperationIntent], downloads: QuerySet[LifecycleTask], requester: str, count: int
) -> QuerySet[OperationIntent] | None:
    """Looks for `count` of the requester's intents among the newest `size` intents, and doubles `size` after a miss.

    Returns None once the requester has no more than `size` `downloads`, because reading those is then cheaper.
    """
    requester_of_intent = Subquery(LifecycleTask.objects.filter(pk=OuterRef("task_id")).values("requester"))
    matching = intents.alias(requester=requester_of_intent).filter(requester=requester)
    size = _FIRST_SEARCH_ROWS
    while downloads[: size + 1].count() > size:
        boundary = intents.values_list("operation_id", flat=True)[size : size + 1].first()
        if boundary is None:  # There are no older intents.
            return matching
        newest = matching.filter(operation_id__gt=boundary)
        if len(newest.values_list("pk")[:count]) == count:
            return newest
        size *= 2
    return None


def _search_all_downloads(
    intents: QuerySet[OperationIntent], downloads: QuerySet[LifecycleTask], count: int
) -> QuerySet[OperationIntent]:
    intent_of_download = using_index(intents.filter(gid=OuterRef("gid")).order_by(), "intent_gid_unique")
    operation_ids = downloads.values_list(Subquery(intent_of_download.values("operation_id")), flat=True)
    newest_ids = heapq.nlargest(count, filter(None, operation_ids))
    return _NEWEST_FIRST.filter(operation_id__in=newest_ids)


def add_favorite(namespace_id: str, gid: int, requester: str) -> tuple[Favorite, bool]:
    """Returns the favourite, and whether it is new."""

    def run(tx: Tx) -> tuple[Favorite, bool]:
        # Hold the intent's lock, so that no favourite is added after a deletion has cleared them.
        transitions.lock_intent(namespace_id, gid)
        if not LifecycleTask.objects.of(namespace_id, gid).exists():
            raise NotFound(ABSENT)
        return Favorite.objects.get_or_create(
            namespace_id=namespace_id, gid=gid, requester=requester, defaults={"created_at": to_datetime(tx.now_us)}
        )

    return run_idempotent_transaction(run)


def remove_favorite(namespace_id: str, gid: int, requester: str) -> None:

    def run(tx: Tx) -> None:
        transitions.lock_intent(namespace_id, gid)
        Favorite.objects.of(namespace_id, gid).filter(requester=requester).delete()

    run_idempotent_transaction(run)


def _unsaved_intent(task: LifecycleTask) -> OperationIntent:
    intent = OperationIntent(gid=task.gid, operation_id="", state=IntentState.SUBMITTED, legacy=True, task=task)
    intent.created_at, intent.updated_at = task.created_at, task.updated_at
    return intent
