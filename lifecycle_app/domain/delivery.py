"""Selects the commands to send to storage nodes.

Commands have no table. A row's `delivery` is WAITING until the node's answer is applied, and the intent's state says
which command it needs.

A command is sent once on each connection. The row's `sent_connection_id` is committed first. So if the process dies
before sending, the node's next connection gets the command, with the same operation id.
"""

from collections.abc import Collection
from functools import partial

from django.db.models import Count, F, QuerySet

from lifecycle_app.domain import transitions
from lifecycle_app.domain.storage_nodes import Connected, with_connected
from lifecycle_app.limits import DELIVERY_BATCH
from lifecycle_app.models import Delivery, LifecycleTask, OperationIntent, StorageNode
from lifecycle_app.node_protocol.messages import Command
from lifecycle_app.states import COMMANDS, CommandAction, DisplayStatus, StorageProtocol
from tasks_app.databases import crash_points
from tasks_app.databases.index_hints import Opaque
from tasks_app.databases.transactions import Tx, run_transaction

_WAITING = LifecycleTask.objects.filter(delivery=Delivery.WAITING)


def assign_waiting(namespace_ids: Collection[str]) -> None:
    """Gives each waiting row without a storage node the least loaded one."""
    rows = _waiting_in(namespace_ids).filter(storage_node__isnull=True)
    waiting = sorted(rows.order_by("task_id").values_list("namespace_id", "gid")[:DELIVERY_BATCH])
    gids_by_namespace: dict[str, list[int]] = {}
    for namespace_id, gid in waiting:
        gids_by_namespace.setdefault(namespace_id, []).append(gid)
    for namespace_id, gids in gids_by_namespace.items():
        run_transaction(partial(_assign, namespace_id=namespace_id, gids=gids))
        crash_points.point("lifecycle.deliver.assigned")


def _waiting_in(namespace_ids: Collection[str]) -> QuerySet[LifecycleTask]:
    """Selects the waiting rows without reading these namespaces' other rows."""
    return _WAITING.alias(opaque_namespace=Opaque(F("namespace_id"))).filter(opaque_namespace__in=namespace_ids)


def _assign(tx: Tx, *, namespace_id: str, gids: list[int]) -> None:
    load: dict[str, int] | None = None
    for gid in gids:
        intent = transitions.lock_intent(namespace_id, gid)
        if intent is None or intent.state not in COMMANDS:
            continue
        # Counting after the first lock includes another process's assignments.
        if load is None:
            load = unfinished_rows(tx, namespace_id)
        if not load:
            return
        node_id = least_loaded(load)
        row = _WAITING.filter(pk=intent.task_id, storage_node__isnull=True)
        assigned_count = row.update(storage_node_id=node_id, updated_at=tx.now_us)
        load[node_id] += assigned_count
    crash_points.point("lifecycle.deliver.before_assigned")


def unfinished_rows(tx: Tx, namespace_id: str) -> dict[str, int]:
    """Returns the *load*: each connected storage node's number of unfinished downloads."""
    nodes = with_connected(tx, StorageNode.objects.filter(namespace_id=namespace_id)).filter(is_connected=True)
    load = dict.fromkeys(nodes.values_list("pk", flat=True), 0)
    # COMPLETE sorts before every other status, so `>` means "not COMPLETE". Unlike `<>`, it reads only an index range.
    rows = LifecycleTask.objects.filter(storage_node_id__in=list(load), status__gt=DisplayStatus.COMPLETE)
    return load | dict(rows.values_list("storage_node_id").annotate(Count("pk")))


def least_loaded(load: dict[str, int]) -> str:
    return min(load, key=lambda node_id: (load[node_id], node_id))


def with_work(connections: Collection[Connected]) -> list[Connected]:
    """Returns the connections that have unsent commands, in one query."""
    # Filter by namespace: listing a thousand idle connections would cost more than the query itself.
    rows = _waiting_in({connected.namespace_id for connected in connections}).filter(storage_node__isnull=False)
    local_ids = {connected.connection_id for connected in connections}
    node_and_connection_ids = rows.values_list("storage_node_id", "sent_connection_id").distinct()
    # A row is unsent unless it is marked with one of these connections. An earlier connection's mark does not count.
    node_ids = {node_id for node_id, connection_id in node_and_connection_ids if connection_id not in local_ids}
    return [connected for connected in connections if connected.storage_node_id in node_ids]


def take_commands(connected: Connected, protocol: StorageProtocol) -> list[Command]:
    """Marks the commands as sent on this connection, and returns them.

    A legacy node's reports have no operation id, so the intent is marked `legacy`, which lets them apply.
    """
    rows = _WAITING.filter(storage_node_id=Opaque(connected.storage_node_id))
    unsent = rows.exclude(sent_connection_id=connected.connection_id)
    gids = list(unsent.order_by("task_id").values_list("gid", flat=True)[:DELIVERY_BATCH])
    if not gids:
        return []

    def run(tx: Tx, *, include_sent: bool = False) -> list[Command]:
        if not connected.row().exists():
            return []  # A newer connection has replaced this one, and will send the commands.
        intents = OperationIntent.objects.of_gids(connected.namespace_id, gids).select_for_update()
        commands = []
        for intent in intents.order_by("gid"):
            action = COMMANDS.get(intent.state)
            candidates = rows if include_sent else unsent
            task = candidates.select_for_update().filter(pk=intent.task_id).first()
            if action is None or task is None:
                continue
            if protocol is StorageProtocol.LEGACY and action is CommandAction.DOWNLOAD and not intent.legacy:
                transitions.update(tx, intent, legacy=True)
            mark = {"sent_connection_id": connected.connection_id, "sent_at": tx.now_us}
            LifecycleTask.objects.filter(pk=task.pk).update(**mark)
            operation_id = intent.delete_operation_id or intent.operation_id
            commands.append(Command(action, intent.gid, task.name, operation_id))
        crash_points.point("lifecycle.deliver.before_marked")
        return commands

    def retry_after_lost_commit() -> list[Command]:
        # If the commit took effect, the rows are marked as sent although nothing was sent.
        return run_transaction(partial(run, include_sent=True))

    commands = run_transaction(run, on_unknown=retry_after_lost_commit)
    crash_points.point("lifecycle.deliver.marked")
    return commands
