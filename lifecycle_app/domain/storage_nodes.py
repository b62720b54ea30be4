"""Records which storage node is connected where, and which connection of a node is the current one."""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

from django.db.models import Case, Exists, OuterRef, Q, QuerySet, When

from lifecycle_app.domain.ownership import Owner
from lifecycle_app.limits import (
    NAMESPACE_STORAGE_NODES_MAX,
    OFFLINE_SECONDS,
    OWNER_SILENCE_SECONDS_MAX,
    STALE_CONNECTION_SECONDS,
)
from lifecycle_app.models import LifecycleTask, StorageNode
from lifecycle_app.states import DisplayStatus, StorageProtocol
from tasks_app import ids
from tasks_app.databases import crash_points
from tasks_app.databases.transactions import Tx, reading, run_transaction
from tasks_app.domain.tenants.credentials import Principal, authenticate
from tasks_app.errors import PermissionDenied, limit_reached
from tasks_app.instants import US_PER_SECOND
from tasks_app.models import Credential, Namespace, Node
from tasks_app.states import Action


@dataclass(frozen=True)
class Connected:
    """An authenticated connection of a storage node. A newer one of the same name takes its place."""

    storage_node_id: str
    namespace_id: str
    name: str
    connection_id: str
    credential_id: str

    def row(self) -> QuerySet[StorageNode]:
        return StorageNode.objects.filter(pk=self.storage_node_id, connection_id=self.connection_id)


def authenticate_node(token: str) -> Principal:
    principal = authenticate(token)
    principal.require(Action.NODES_CONNECT)
    return principal


def connect(principal: Principal, name: str, *, token: str, owner: Owner) -> Connected:
    """Records a new connection of the storage node `name` to this process, which replaces any earlier one.

    `principal` has authenticated the connection. `token` is from the node's identity frame and may be empty. If it is
    not, it must belong to the same namespace, and its credential is the one that is recorded.
    """
    namespace_id = principal.namespace_id
    if token:
        principal = authenticate_node(token)
        if principal.namespace_id != namespace_id:
            raise PermissionDenied(
                "the token in the identity frame belongs to a different namespace than the connection"
            )

    def run(tx: Tx) -> Connected:
        _check_node_limit(namespace_id, name)
        connection_id = ids.new_id(tx.now_us)
        columns = {
            "credential_id": principal.credential_id,
            "protocol": StorageProtocol.NEGOTIATING,
            "connection_id": connection_id,
            "orbit_node_id": owner.node_id,
            "orbit_incarnation": owner.incarnation,
            "connected_at": tx.now_us,
            "last_seen_at": tx.now_us,
            "disconnected_at": None,
        }
        create_defaults = {**columns, "storage_node_id": ids.new_id(tx.now_us), "created_at": tx.now_us}
        node, _ = StorageNode.objects.update_or_create(columns, create_defaults, namespace_id=namespace_id, name=name)
        crash_points.point("lifecycle.connect.before_commit")
        return Connected(node.storage_node_id, namespace_id, name, connection_id, principal.credential_id)

    connected = run_transaction(run)
    crash_points.point("lifecycle.connect.committed")
    return connected


def _check_node_limit(namespace_id: str, name: str) -> None:
    nodes = StorageNode.objects.filter(namespace_id=namespace_id)
    if nodes.filter(name=name).exists():
        return
    # The lock keeps concurrent connections from passing the limit together.
    Namespace.objects.select_for_update().get(namespace_id=namespace_id)
    count, limit = nodes.exclude(name=name).count(), NAMESPACE_STORAGE_NODES_MAX
    if count >= limit:
        message = f"the namespace has {count} storage nodes and the limit is {limit}; reuse a name"
        raise limit_reached("storage_nodes", message, maximum=limit, current=count)


def negotiated(connected: Connected, protocol: StorageProtocol) -> bool:
    return run_transaction(lambda tx: connected.row().update(protocol=protocol, last_seen_at=tx.now_us) == 1)


def disconnected(connected: Connected) -> None:
    run_transaction(
        lambda tx: connected.row().update(connection_id=None, disconnected_at=tx.now_us, last_seen_at=tx.now_us)
    )


def clear_stale_connections(owner: Owner, connections: Collection[Connected]) -> None:
    """Marks as closed the connections that the database lists for this process but that it does not hold.

    That happens after a database outage or a lost COMMIT response. New downloads would otherwise be assigned to a
    disconnected storage node.
    """
    own = StorageNode.objects.filter(orbit_node_id=owner.node_id, orbit_incarnation=owner.incarnation)
    with reading() as tx:
        # Recent connections are skipped, because one may be committed but not yet added to `connections`.
        old = own.filter(
            connection_id__isnull=False, connected_at__lt=tx.now_us - STALE_CONNECTION_SECONDS * US_PER_SECOND
        )
    open_ids = {connected.connection_id for connected in connections}
    recorded_connections = old.values_list("pk", "connection_id")
    stale = {node_id: connection_id for node_id, connection_id in recorded_connections if connection_id not in open_ids}
    if stale:
        rows = StorageNode.objects.filter(pk__in=list(stale), connection_id__in=list(stale.values()))
        run_transaction(lambda tx: rows.update(connection_id=None, disconnected_at=tx.now_us))


def replaced(connections: Collection[Connected]) -> set[Connected]:
    nodes = StorageNode.objects.filter(pk__in=[connected.storage_node_id for connected in connections])
    current = set(nodes.values_list("connection_id", flat=True))
    return {connected for connected in connections if connected.connection_id not in current}


def without_credential(connections: Collection[Connected]) -> set[Connected]:
    rows = Credential.objects.filter(
        pk__in={connected.credential_id for connected in connections}, revoked_at__isnull=True
    )
    with reading() as tx:
        rows = rows.exclude(expires_at__lte=tx.now_us)
    valid = {row.pk for row in rows if Action.NODES_CONNECT in row.actions.split()}
    return {connected for connected in connections if connected.credential_id not in valid}


def with_connected(tx: Tx, rows: QuerySet[Any]) -> QuerySet[Any]:
    """Annotates `is_connected`. The server's heartbeat is checked, because a killed process has not recorded the end of
    its connections.
    """
    alive_since = tx.now_us - OWNER_SILENCE_SECONDS_MAX * US_PER_SECOND
    holder = Node.objects.filter(
        node_id=OuterRef("orbit_node_id"), incarnation=OuterRef("orbit_incarnation"), heartbeat_at__gt=alive_since
    )
    return rows.annotate(is_connected=Case(When(Exists(holder), connection_id__isnull=False, then=True), default=False))


def offline_with_work(rows: QuerySet[Any]) -> QuerySet[Any]:
    with reading() as tx:
        # `disconnected_at` is NULL if the server died without recording the end of the connection.
        not_recently_disconnected = Q(disconnected_at__isnull=True) | Q(
            disconnected_at__lt=tx.now_us - OFFLINE_SECONDS * US_PER_SECOND
        )
        offline = with_connected(tx, rows).filter(not_recently_disconnected, is_connected=False)
        offline_ids = list(offline.values_list("pk", flat=True))
        # COMPLETE sorts before every other status. In a subquery, MariaDB and MySQL would read all the downloads.
        incomplete = LifecycleTask.objects.filter(storage_node_id__in=offline_ids, status__gt=DisplayStatus.COMPLETE)
        return offline.filter(pk__in=list(incomplete.values_list("storage_node_id", flat=True).distinct()))
