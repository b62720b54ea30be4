"""The lifecycle through real processes: Orbit nodes, an upstream, storage nodes over TCP and WebSocket."""

import contextlib
import json
import signal
import struct
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import httpx2
import pytest
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import ClientConnection, connect

from lifecycle_app.models import StorageNode
from tests.lifecycle_app.peers import greeting
from tests.lifecycle_app.processes import start_fake
from tests.lifecycle_app.world import World
from tests.support import databases
from tests.support.api import Api
from tests.support.fixtures import RunningOrbit
from tests.support.in_turn import in_turn
from tests.support.python import PythonProcess
from tests.support.server import ROOT, ServerProcess, free_port, orbit_environ
from tests.support.waiting import eventually
from tests.tasks_app.concurrency import beside
from tools.lifecycle_fakes.storage_node import frame

pytestmark = pytest.mark.slow


@pytest.mark.usefixtures("serving")
class TestOneNode:
    @pytest.mark.parametrize("transport", ["tcp", "websocket"])
    @pytest.mark.smoke
    def test_the_whole_story_over_sockets(self, world: World, transport: str):
        """create, progress, a lost ack, a lost outcome, reconcile, delete, tombstone, a new generation."""
        url = f"{world.servers[0].websocket_url}/v1/nodes/connect" if transport == "websocket" else None
        node = world.storage_node(url=url)
        first = world.created(1)
        assert node.command(1) == first["operation_id"]

        node.lose_acks(1)
        node.report({"gid": 1, "status": 1, "progress": 40}, report_id="r-1")
        assert node.next("ack_lost")["result"] == "APPLIED"
        node.disconnect()
        node.next("closed")
        node.join()
        assert node.ack("r-1") == "DUPLICATE"
        assert world.operation(1) | {"progress": 40, "status": "DOWNLOADING", "last_revision": 1} == world.operation(1)

        world.upstream.will("submit", 2, "drop_after_effect")
        unknown = world.created(2, 202)
        assert unknown["state"] == "UNKNOWN"
        world.create(2).expect(409, "ALREADY_EXISTS")
        assert all(command["gid"] == 1 for command in node.seen("command"))
        assert world.decided(2, "LOOKUP")["lookup"]["found"] is True
        assert world.decided(2, "SUBMITTED")["operation"]["state"] == "SUBMITTED"
        assert node.command(2) == unknown["operation_id"]

        deleting = world.delete_operation(1)
        assert node.command(1, "DELETE") == deleting["delete_operation_id"]
        node.ack(node.report({"gid": 1, "deleted": True}))
        assert world.operation(1)["state"] == "DELETED"
        after = len(node.events)
        again = world.created(1)
        assert again["operation_id"] != first["operation_id"]
        assert node.command(1, after=after) == again["operation_id"]
        world.assert_sound()

    def test_readiness_names_the_recovery(self, world: World):
        with Api(world.url, None) as api:
            assert api.get("/readyz?verbose").expect(200).json["checks"]["lifecycle recovery"] == "ok"


def test_a_command_leaves_whichever_process_holds_the_connection(world: World):
    """Within 2 s: every process looks for itself every half second, which `limits` asserts."""
    world.start(roles="api", ORBIT_NODE_ID="api")
    world.start(roles="nodes", ORBIT_NODE_ID="nodes")
    node = world.storage_node()
    for gid in range(1, 4):
        made = world.created(gid)
        assert node.command(gid) == made["operation_id"]


@contextlib.contextmanager
def running(world: World, output: Path, *command: str) -> Iterator[None]:
    """`manage.py …` while the block lasts; it must end in order."""
    environ = orbit_environ(world.database_url)
    process = PythonProcess([str(ROOT / "manage.py"), *command], env=environ, cwd=ROOT, stdout=output, stderr=output)
    try:
        yield
    finally:
        process.send_signal(signal.SIGTERM)
        assert process.wait(60) == 0


@pytest.mark.smoke
def test_a_node_gateway_alone_serves_storage_nodes(world: World, tmp_path: Path):
    """The storage node is the program that the documentation offers for trying things out."""
    world.start(roles="api", ORBIT_NODE_ID="api")
    port, output = str(world.node_port), tmp_path / "output"
    with running(world, output, "orbit_node_gateway", "--bind", f"127.0.0.1:{port}"):
        eventually(lambda: output.exists() and "storage nodes connect to" in output.read_text())
        with start_fake(
            "storage_node", "--port", port, "--name", "n", "--token", world.credentials.token, "--auto"
        ) as node:
            print('{"do": "connect"}', file=node.stdin, flush=True)
            world.created(1)
            eventually(lambda: world.operation(1)["status"] == "COMPLETE")
            node.communicate(timeout=60)
    world.assert_sound()


def kill_during_the_calls(world: World, orbit: ServerProcess, *gids: int) -> None:
    for gid in gids:
        world.upstream.will("submit", gid, "slow:9000")
    callers = [beside(partial(world.create, gid)) for gid in gids]
    eventually(lambda: all(world.upstream.effects(gid) for gid in gids))
    orbit.kill()
    for caller in callers:
        with pytest.raises(httpx2.HTTPError):
            caller.result()
    assert world.outside.states() == dict.fromkeys(gids, "SUBMITTING")


def age_the_heartbeat(world: World, node_id: str) -> None:
    world.outside.rows(f"UPDATE orbit_node SET heartbeat_at = heartbeat_at - 31000000 WHERE node_id = '{node_id}'")


def test_a_restart_recovers_what_was_interrupted_at_once_and_sends_nothing(world: World):
    """A server recovers interrupted operations when it restarts."""
    kill_during_the_calls(world, world.start(ORBIT_NODE_ID="the-node"), 1)
    world.start(ORBIT_NODE_ID="the-node")
    assert (world.outside.states(), world.outside.shown()) == ({1: "UNKNOWN"}, {1: "SUBMIT_UNKNOWN"})
    node = world.storage_node()
    assert world.decided(1, "SUBMITTED")["operation"]["state"] == "SUBMITTED"
    node.command(1)
    world.assert_sound()


def test_an_orphan_is_unknown_once_its_owner_was_silent_for_30_seconds(world: World):
    world.start(node_port=free_port(), ORBIT_NODE_ID="second")
    kill_during_the_calls(world, world.start(ORBIT_NODE_ID="gone"), 1)
    age_the_heartbeat(world, "gone")
    eventually(lambda: world.outside.states() == {1: "UNKNOWN"})
    world.assert_sound()


def test_two_nodes_that_start_at_once_recover_each_intent_once_and_deliver_nothing_before(world: World):
    """A third died in the middle of four calls; one of the two dies in the middle of recovering them."""
    kill_during_the_calls(world, world.start(ORBIT_NODE_ID="gone"), 1, 2, 3, 4)
    age_the_heartbeat(world, "gone")
    fault = "lifecycle.recovery.committed:kill:2"
    world.start(ORBIT_NODE_ID="second", node_port=free_port(), wait=False, ORBIT_TEST_FAULT_POINT=fault)
    world.start(ORBIT_NODE_ID="third")
    eventually(lambda: set(world.outside.states().values()) == {"UNKNOWN"})
    entries = world.outside.rows("SELECT data FROM orbit_audit_entry WHERE action = 'operation.recover'")
    recovered = Counter(json.loads(data)["operation_id"] for (data,) in entries)
    assert [recovered[one] for (one,) in world.outside.rows("SELECT operation_id FROM orbit_operation_intent")] == [
        1
    ] * 4
    node = world.storage_node()
    node.assert_served()
    assert not node.seen("command")
    world.assert_sound()


def test_maintenance_alone_recovers_what_a_gone_node_left(world: World, tmp_path: Path):
    kill_during_the_calls(world, world.start(ORBIT_NODE_ID="gone"), 1)
    age_the_heartbeat(world, "gone")
    with running(world, tmp_path / "output", "orbit_maintain"):
        eventually(lambda: world.outside.states() == {1: "UNKNOWN"})
    world.assert_sound()


IDENTITY = {"name": "ws-node", "token": ""}


def socket_to(orbit: RunningOrbit, token: str | None, **headers: str) -> ClientConnection:
    if token is not None:
        headers["Authorization"] = f"Bearer {token}"
    return connect(
        f"{orbit.websocket_url}/v1/nodes/connect", additional_headers=headers, compression=None, max_size=2**21
    )


def close_code(peer: ClientConnection) -> int | None:
    try:
        while True:
            peer.recv(timeout=10)
    except ConnectionClosed as closed:
        return closed.rcvd.code if closed.rcvd else None


def is_connected(orbit: RunningOrbit, name: str) -> bool:
    with contextlib.closing(databases.connect(orbit.site.database_url)) as connection:
        cursor = connection.cursor()
        cursor.execute(f"SELECT name FROM {StorageNode._meta.db_table} WHERE connection_id IS NOT NULL")
        return (name,) in cursor.fetchall()


class TestWebSocketEndpoint:
    def test_without_a_credential_401_without_the_action_403_before_any_upgrade(self, orbit_server: RunningOrbit):
        path = orbit_server.aged.path.with_name("no-nodes.json")
        orbit_server.command(
            *("orbit_credential", "issue", "--application", "tests", "--namespace", "aged"),
            *("--actions", "tasks:read,workers:connect", "--output", str(path)),
        )
        without = json.loads(path.read_text())["token"]
        for token, status in ((None, 401), ("orbit_nonsense", 401), (without, 403)):
            with pytest.raises(InvalidStatus) as refused:
                socket_to(orbit_server, token)
            assert refused.value.response.status_code == status

    def test_a_browser_is_refused(self, orbit_server: RunningOrbit):
        for origin in ("https://evil.example", "null"):
            with pytest.raises(InvalidStatus) as refused:
                socket_to(orbit_server, orbit_server.aged.token, Origin=origin)
            assert refused.value.response.status_code == 403

    @in_turn(
        ("message", "code"),
        [
            ("text", 4400),
            (b"", 4400),
            (frame(0, IDENTITY)[:-1], 4400),
            (frame(0, IDENTITY) + b"\x0c", 4400),
            (frame(14, {}), 4400),
            (frame(12, {}), 4400),
            (struct.pack(">BI", 0, 2**32 - 1), 1009),
            (frame(0, b"[" * 1000), 4400),
            (frame(0, {"name": "n", "token": "orbit_wrong"}), 4401),
        ],
    )
    def test_one_close_code_per_class(self, orbit_server: RunningOrbit, message, code):
        with socket_to(orbit_server, orbit_server.aged.token) as peer:
            peer.send(message)
            assert close_code(peer) == code

    def test_a_token_of_another_namespace_inside_is_forbidden(self, orbit_server: RunningOrbit):
        with socket_to(orbit_server, orbit_server.aged.token) as peer:
            peer.send(frame(0, {"name": "n", "token": orbit_server.foreign.token}))
            assert close_code(peer) == 4403

    def test_a_newer_connection_replaces_the_older(self, orbit_server: RunningOrbit):
        with socket_to(orbit_server, orbit_server.aged.token) as older:
            older.send(greeting("replaced-node"))
            eventually(lambda: is_connected(orbit_server, "replaced-node"))  # or the other could be accepted first
            with socket_to(orbit_server, orbit_server.aged.token) as newer:
                newer.send(greeting("replaced-node"))
                assert close_code(older) == 4409
