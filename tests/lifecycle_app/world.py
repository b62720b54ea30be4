"""Orbit nodes in processes of their own, with an upstream and storage nodes at the other ends of their sockets."""

from typing import Any, Self

from tests.lifecycle_app.peers import Peer
from tests.lifecycle_app.processes import Outside
from tests.lifecycle_app.site import UpstreamPlay
from tests.support.api import Answer, Api, Verbs
from tests.support.server import Credentials, ServerProcess, free_port

_TABLES = "operation_intent lifecycle_task usage_entry weekly_usage favorite report_receipt notification storage_node"


class Operations(Verbs):
    """The verbs of `/v1/operations`, for any caller."""

    def create(self, gid: int, /, **members: Any) -> Answer:
        return self.post("/v1/operations", {"gid": gid, "name": f"gallery {gid}", "requester": "ana", **members})

    def created(self, gid: int, status: int = 201) -> dict[str, Any]:
        return dict(self.create(gid).expect(status).data["operation"])

    def operation(self, gid: int) -> dict[str, Any]:
        return dict(self.get(f"/v1/operations/{gid}").expect(200).data["operation"])

    def delete_operation(self, gid: int) -> dict[str, Any]:
        return dict(self.call("DELETE", f"/v1/operations/{gid}").expect(202).data["operation"])

    def reconcile(self, gid: int, **members: Any) -> Answer:
        seen = self.operation(gid)
        body = {"operation_id": seen["operation_id"], "state": seen["state"], "reason": "looked at it", **members}
        return self.post(f"/v1/operations/{gid}:reconcile", body)

    def decided(self, gid: int, decision: str) -> dict[str, Any]:
        return dict(self.reconcile(gid, decision=decision).expect(200).data)


class World(Operations):
    """Calls go to `url`: that of the last node that was started with the role `api`."""

    def __init__(self, database_url: str, credentials: Credentials) -> None:
        self.database_url, self.credentials = database_url, credentials
        self.outside = Outside(database_url)
        self.upstream = UpstreamPlay()
        self.node_port = free_port()
        self.url = ""
        self.nodes: list[Peer] = []
        self.servers: list[ServerProcess] = []

    def __enter__(self) -> Self:
        self.upstream.__enter__()
        self.forget("recovery_run", "node")
        return self

    def __exit__(self, *unused: object) -> None:
        for node in self.nodes:
            node.disconnect()
        for server in self.servers:
            server.stop()
        self.upstream.__exit__()

    def forget(self, *more_tables: str) -> None:
        """Empties what the lifecycle wrote: cheaper than a database for each test."""
        while self.nodes:
            self.nodes.pop().disconnect()
        self.outside.rows(*(f"DELETE FROM orbit_{table}" for table in (*_TABLES.split(), *more_tables)))
        self.upstream.forget()

    def start(self, *, roles: str = "", node_port: int = 0, wait: bool = True, **options: Any) -> ServerProcess:
        """Starts an Orbit node, with all roles unless some are named; `options` are those of `ServerProcess`."""
        node_port = node_port or self.node_port
        while (port := free_port()) == node_port:  # which is free too until the node listens there
            continue
        server = ServerProcess(
            self.database_url,
            port=port,
            arguments=("--roles", roles) if roles else (),
            ORBIT_NODE_ADDR=f"127.0.0.1:{node_port}",
            ORBIT_UPSTREAM_URL=self.upstream.adapter.url,
            **options,
        )
        self.servers.append(server)
        if roles != "nodes":
            self.url = server.url
        return server.start(wait=wait)

    def call(self, method: str, path: str, body: Any = None, **more: Any) -> Answer:
        with Api(self.url, self.credentials.token) as api:
            return api.call(method, path, body, **more)

    def storage_node(self, name: str = "node-1", **options: Any) -> Peer:
        """A storage node that has connected."""
        self.nodes.append(Peer(name=name, token=self.credentials.token, **{"port": self.node_port, **options}))
        return self.nodes[-1].join()

    def old_row(self, gid: int) -> None:
        """What an older site left, before Orbit kept intents."""
        self.outside.rows(
            "INSERT INTO orbit_lifecycle_task (task_id, namespace_id, gid, name, requester, status, progress, delivery,"
            f" created_at, updated_at) VALUES ('{gid:032x}', '{self.credentials.namespace_id}', {gid}, 'old', 'ana',"
            " 'COMPLETE', 100, 'NONE', 1700000000000000, 1700000000000000)"
        )

    def assert_sound(self) -> None:
        self.outside.assert_sound(self.upstream, [one for node in self.nodes for one in node.acknowledged()])
