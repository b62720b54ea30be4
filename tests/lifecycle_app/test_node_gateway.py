"""Storage nodes over real sockets: negotiation, reports, commands, and everything hostile."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import random
import socket
import struct
import threading
from collections.abc import Iterator
from functools import partial

import pytest
from channels.testing import WebsocketCommunicator
from django.db.models import F

from lifecycle_app import limits
from lifecycle_app.consumers import storage_node_socket
from lifecycle_app.limits import FRAME_BYTES_MAX
from lifecycle_app.models import RecoveryRun, StorageNode
from lifecycle_app.node_gateway import tcp
from lifecycle_app.node_gateway.gateway import POOL_THREADS, NodeGateway
from lifecycle_app.node_gateway.tcp import TcpNodeServer, TcpTransport
from lifecycle_app.node_protocol.session import CloseReason
from lifecycle_app.startup import StartOrder, StartOrderViolation
from lifecycle_app.states import Decision
from tasks_app.runtime import readiness
from tests.lifecycle_app.peers import greeting, padded_report
from tests.lifecycle_app.site import GID, Site, database_fails
from tests.support.lifecycle.gateway import RunningPart, protocol_of, read_to_the_end
from tests.support.waiting import eventually
from tests.tasks_app.concurrency import await_lock_wait, connect_outside, together
from tests.tasks_app.factories import make_tenant, revoke, rows_of
from tools.lifecycle_fakes.storage_node import frame


@pytest.fixture
def running(site: Site) -> Iterator[RunningPart]:
    with RunningPart(site) as part:
        yield part


@pytest.fixture
def hasty(monkeypatch: pytest.MonkeyPatch) -> None:
    """The two time-outs of 5 s, in a hurry."""
    monkeypatch.setattr(limits, "HELLO_SECONDS", 0.3)
    monkeypatch.setattr(limits, "IDENTITY_SECONDS", 0.3)


class TestNegotiation:
    def test_a_node_that_does_not_is_legacy_and_shown_as_such(self, site: Site, running: RunningPart, hasty):
        node = running.negotiated(speaks_v2=False)
        site.submitted(GID)
        assert node.next("command") == {"event": "command", "type": 1, "gid": GID, "name": "gallery 7"}
        node.legacy_status(GID, 1)
        eventually(lambda: site.shown(GID) == "DOWNLOADING")
        assert site.intent(GID).legacy is True
        site.delete(GID)
        assert node.next("command", type=2) == {"event": "command", "type": 2, "gid": GID}
        assert not node.seen("ack")
        site.reconcile(GID, Decision.DELETED)  # a legacy node confirms nothing
        assert site.state(GID) == "DELETED"

    def test_leaving_is_written_down(self, running: RunningPart):
        node = running.negotiated()
        node.disconnect()
        eventually(lambda: StorageNode.objects.get().connection_id is None)
        assert StorageNode.objects.get().disconnected_at is not None
        eventually(lambda: not running.gateway.identified())


class TestReports:
    def given(self, site: Site, running: RunningPart):
        node = running.negotiated()
        intent = site.submitted(GID)
        assert node.command(GID) == intent.operation_id
        return node

    def test_a_command_leaves_by_itself_and_the_first_report_settles_it(self, site: Site, running):
        """Within 2 s: what waits is looked for every half second, which `limits` asserts."""
        node = self.given(site, running)
        report_id = node.report({"gid": GID, "status": 1, "progress": 10})
        assert node.ack(report_id) == "APPLIED"
        node.disconnect()
        again = running.negotiated()
        again.assert_served()
        assert not again.seen("command")

    def test_a_whole_life_by_itself(self, site: Site, running: RunningPart):
        node = running.negotiated(auto=True)
        node.fail_deletes(1)
        site.submitted(GID)
        eventually(lambda: site.shown(GID) == "COMPLETE")
        site.delete(GID)
        eventually(lambda: site.shown(GID) == "DELETE_FAILED")
        site.delete(GID)
        eventually(lambda: site.state(GID) == "DELETED")

    def test_what_the_database_could_not_take_is_not_acknowledged_and_the_connection_stays(
        self, site: Site, running: RunningPart, points
    ):
        node = self.given(site, running)
        points.once("lifecycle.report.before_commit", database_fails)
        report_id = node.report({"gid": GID, "status": 1, "progress": 10})
        node.assert_served()  # behind it on the same connection
        assert report_id not in node.acknowledged()
        assert len(rows_of("orbit_report_receipt")) == 1
        node.resend_unacknowledged()
        assert node.ack(report_id) == "APPLIED"

    def test_a_frame_of_exactly_one_mebibyte_is_read_and_one_byte_more_ends_it(self, running: RunningPart):
        node = running.negotiated()
        node.send_raw(padded_report("largest", FRAME_BYTES_MAX))
        assert node.ack("largest") == "IGNORED"
        with contextlib.suppress(OSError):  # cut while it is being sent
            node.send_raw(padded_report("too large", FRAME_BYTES_MAX + 1))
        node.next("closed")
        assert [row.report_id for row in rows_of("orbit_report_receipt")] == ["largest"]


class TestIdentity:
    def test_a_newer_connection_on_another_node_replaces_it_too(self, site: Site, running: RunningPart):
        first = running.negotiated()
        site.connect("node-1")  # as another process would
        first.next("closed", seconds=5)
        assert StorageNode.objects.get().connection_id is not None

    def test_a_ghost_of_this_process_does_not_stay_connected(self, site: Site, running: RunningPart):
        node = running.negotiated("here")
        site.connect("ghost")  # stands in the database as a connection of this process, which has none
        StorageNode.objects.update(connected_at=F("connected_at") - 11_000_000)
        eventually(lambda: protocol_of("ghost") is None)
        assert protocol_of("here") == "V2"
        node.assert_served()

    def test_a_revoked_credential_closes_within_five_seconds(self, site: Site, running: RunningPart):
        node = running.negotiated()
        revoke(site.tenant)
        node.next("closed", seconds=5)
        late = running.node()
        late.connect()
        late.next("closed")

    def test_nothing_said_for_five_seconds_closes(self, running: RunningPart, hasty):
        with running.stranger() as peer:
            peer.sendall(frame(0, {"name": "n", "token": "t"})[:-2])
            read_to_the_end(peer)

    def test_the_end_of_this_node_closes_its_connections(self, site: Site):
        with RunningPart(site) as part:
            node = part.negotiated()
        node.next("closed")
        assert StorageNode.objects.get().connection_id is None


SECRET = "the-payload-must-not-reach-a-log"

# One of each kind; test_node_session.py has them all.
HOSTILE = {
    "2^31": struct.pack(">BI", 12, 2**31),
    "duplicate key": frame(12, b'{"%s": 1, "%s": 2}' % (SECRET.encode(), SECRET.encode())),
}


class TestMaliciousFrames:
    @pytest.mark.parametrize("data", HOSTILE.values(), ids=HOSTILE.keys())
    def test_it_closes_with_one_line_that_quotes_nothing_and_the_others_continue(
        self, running: RunningPart, caplog: pytest.LogCaptureFixture, data
    ):
        good = running.negotiated("good")
        bad = running.negotiated("bad")
        with caplog.at_level(logging.INFO, logger="orbit.lifecycle"):
            bad.send_raw(data)
            bad.next("closed")
            eventually(lambda: protocol_of("bad") is None)
        lines = [record for record in caplog.records if "ended" in record.message]
        assert len(lines) == 1
        assert SECRET not in str(lines[0].__dict__)
        good.assert_served()

    def test_many_hostile_connections_leave_nothing_behind(self, site: Site, running: RunningPart):
        """150 connections by 3 senders, each with noise or a lying header, half of them reset."""
        seed = 20261130
        before = threading.active_count() + running.gateway.pool.threads

        def attack(number: int) -> None:
            dice = random.Random(seed + number)
            for _ in range(50):
                with running.stranger() as peer:
                    noise = dice.choice(
                        [
                            dice.randbytes(dice.randrange(1, 200)),
                            struct.pack(">BI", dice.randrange(256), dice.randrange(2**32)),
                            frame(0, {"name": "n", "token": "t" * dice.randrange(600)}),
                            frame(0, {"name": "n", "token": site.tenant.token}) + dice.randbytes(50),
                        ]
                    )
                    with contextlib.suppress(OSError):
                        for at in range(0, len(noise), 7):
                            peer.sendall(noise[at : at + 7])
                        if dice.random() < 0.5:
                            peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

        assert together([partial(attack, number) for number in range(3)]) == [None] * 3
        eventually(lambda: not running.gateway.identified())
        assert threading.active_count() <= before
        running.negotiated("after").assert_served()


class TestFuzz:
    """Reports of every strange kind, through the codec and into the database of either engine."""

    SEED = 20261201
    TEXTS = ("", "r", "图库", "😀" * 32, "a" * 128, "a" * 129, "a\x00b", "\ud800", "' OR 1=1 --", "\u202e")
    TEXTS += ("e\u0301", " r ")
    NUMBERS = (0, 1, 2, 4, 5, 100, 101, -1, 2**31, 2**53 + 1, 2**63 - 1, 2**63, 1.0, 1e3, 0.5, 10**30)
    OTHERS = (None, True, False, [], {}, [[]], "1")

    @pytest.mark.slow
    def test_whatever_a_node_sends_is_answered_or_ends_its_connection_alone(
        self, site: Site, running: RunningPart, caplog: pytest.LogCaptureFixture
    ):
        dice = random.Random(self.SEED)
        known = {gid: site.submitted(gid).operation_id for gid in range(1, 6)}
        site.unknown(6)
        honest = running.negotiated("honest")
        refused = taken = 0
        node = None
        with caplog.at_level(logging.INFO, logger="orbit.lifecycle"):
            for number in range(200):
                node, name = node or running.node("fuzz").join(), f"fuzz-{number}"
                after = len(node.events)
                node.send_raw(frame(12, self.report(dice, name, known)))
                heard = node.wait_for(lambda event: event["event"] in ("ack", "closed"), after=after)
                if heard["event"] == "closed":
                    refused, node = refused + 1, None
                else:
                    taken += 1
        assert min(refused, taken) > 20, f"seed {self.SEED}: the dice were kind: {refused} refused, {taken} taken"
        assert not any("internal error" in str(record.__dict__) for record in caplog.records)
        honest.assert_served()

    def report(self, dice: random.Random, name: str, known: dict[int, str]) -> bytes:
        """A good report, with up to three of its members spoilt."""
        gid = dice.choice([*known, 6, 99])
        entry: dict[str, object] = {"gid": gid, "status": dice.choice((1, 2, 3, 4)), "progress": dice.randrange(101)}
        body: dict[str, object] = {
            "reportId": name,
            "revision": dice.randrange(1, 50),
            "galleryTasks": [entry] * dice.choice((1, 1, 1, 2, 50)),
            "operationIds": {str(gid): known.get(gid, "x")},
        }
        for _ in range(dice.choice((0, 0, 1, 1, 2, 3))):
            where, key = dice.choice(
                [(body, "reportId"), (body, "revision"), (body, "galleryTasks"), (body, "operationIds"), (body, "more"),
                 (entry, "gid"), (entry, "status"), (entry, "progress"), (entry, "deleted"), (entry, "error"),
                 (entry, "more")]
            )  # fmt: skip
            where[key] = dice.choice((*self.TEXTS, *self.NUMBERS, *self.OTHERS))
        return json.dumps(body).encode()


class TestRoom:
    """What strangers and half frames can take from the others: nothing."""

    def test_unauthenticated_peers_yield_to_later_connections(self, running: RunningPart):
        running.gateway.connections_max = 5
        first = running.negotiated("first")
        with contextlib.ExitStack() as strangers:
            for _ in range(12):
                peer = running.stranger()
                strangers.enter_context(peer)
                peer.sendall(frame(0, {"name": "n", "token": "t"})[:-2])
            last = running.negotiated("last")
            for node in (first, last):
                node.assert_served()

    def test_where_all_are_known_the_namespace_with_the_most_makes_room_for_another(self, running: RunningPart):
        """One tenant once had all connections, and no storage node of another could come."""
        running.gateway.connections_max = 2
        first, second = (running.negotiated(name) for name in ("first", "second"))
        other = running.negotiated("other", token=make_tenant().token)
        second.next("closed")
        for node in (first, other):
            node.assert_served()

    @pytest.mark.server_only("row locks: SQLite has one writer at a time")
    def test_locks_on_rows_of_one_application_do_not_delay_the_reports_of_another(self, running: RunningPart):
        """Each connection that waited for such a row held a thread, until there was none."""
        other = running.negotiated("other", token=make_tenant().token)
        names = [f"node {number}" for number in range(2 * POOL_THREADS)]
        for name in names:
            running.negotiated(name).disconnect()
        eventually(lambda: StorageNode.objects.filter(connection_id__isnull=False).count() == 1)
        with connect_outside() as outside:
            cursor = outside.cursor()
            cursor.execute("BEGIN")
            cursor.execute("SELECT * FROM orbit_storage_node WHERE name <> 'other' FOR UPDATE")
            for name in names:
                running.node(name).connect()
            await_lock_wait(at_least=POOL_THREADS - 1)
            for _ in range(3):
                other.assert_served()
            cursor.execute("ROLLBACK")

    def test_who_holds_the_most_of_half_frames_makes_room(self, running: RunningPart, monkeypatch: pytest.MonkeyPatch):
        monkeypatch.setattr(limits, "PARTIAL_FRAMES_BYTES_MAX", 2_500_000)
        holders = [running.negotiated(f"holder {number}") for number in range(3)]
        for holder in holders:
            holder.send_raw(struct.pack(">BI", 12, FRAME_BYTES_MAX) + b" " * (FRAME_BYTES_MAX - 1))
        eventually(lambda: any(holder.seen("closed") for holder in holders))
        honest = running.negotiated("honest")
        honest.send_raw(padded_report("largest", FRAME_BYTES_MAX))
        honest.ack("largest")
        eventually(lambda: running.gateway._held_bytes <= 2_500_000)
        for holder in holders:
            holder.disconnect()
        eventually(lambda: running.gateway._held_bytes == 0)


class WebSocketPeer(WebsocketCommunicator):
    """A storage node at the WebSocket endpoint of this process, behind the same gateway as those over TCP."""

    def __init__(self, token: str) -> None:
        super().__init__(storage_node_socket, "/v1/nodes/connect", [(b"authorization", f"Bearer {token}".encode())])

    async def join(self, name: str) -> WebSocketPeer:
        assert (await self.connect(10))[0]
        await self.send_to(bytes_data=greeting(name))
        await self.is_served(f"hello {name}")
        return self

    async def is_served(self, report_id: str) -> None:
        report = {"reportId": report_id, "revision": 1, "galleryTasks": [{"gid": 99, "status": 1}]}
        await self.send_to(bytes_data=frame(12, report))
        while b'"%s"' % report_id.encode() not in await self.receive_from(timeout=10):
            continue

    async def close_code(self) -> int:
        while (output := await self.receive_output(timeout=10))["type"] != "websocket.close":
            continue
        return int(output["code"])


class TestRoomOverBothTransports:
    """One limit for them together."""

    async def test_where_all_are_known_one_more_is_refused_over_either(self, site: Site, running: RunningPart):
        running.gateway.connections_max = 2
        over_tcp = await asyncio.to_thread(running.negotiated, "first")
        over_websocket = await WebSocketPeer(site.tenant.token).join("second")

        # Refused before the upgrade; it takes no place.
        assert await WebSocketPeer(site.tenant.token).connect(10) == (False, CloseReason.TRY_LATER.value)
        late = running.node("late")
        await asyncio.to_thread(late.connect)
        await asyncio.to_thread(late.next, "closed")
        await asyncio.to_thread(over_tcp.assert_served)
        await over_websocket.is_served("still there")

        await over_websocket.disconnect()
        again = await asyncio.to_thread(running.negotiated, "late")
        assert await WebSocketPeer(site.tenant.token).connect(10) == (False, CloseReason.TRY_LATER.value)
        await asyncio.to_thread(again.disconnect)
        await asyncio.to_thread(eventually, lambda: len(running.gateway._open) == 1)
        last = await WebSocketPeer(site.tenant.token).join("last")
        await last.disconnect()

    async def test_an_unauthenticated_peer_on_one_transport_yields_to_a_new_one_on_the_other(
        self, site: Site, running: RunningPart
    ):
        running.gateway.connections_max = 1
        silent = WebSocketPeer(site.tenant.token)
        assert (await silent.connect(10))[0]
        with running.stranger() as stranger:
            assert await silent.close_code() == CloseReason.TRY_LATER.value
            await silent.disconnect()
            newer = await WebSocketPeer(site.tenant.token).join("newer")
            await asyncio.to_thread(read_to_the_end, stranger)
        await newer.disconnect()
        await asyncio.to_thread(eventually, lambda: not running.gateway._open)


class TestSlowReader:
    async def test_a_node_that_does_not_read_is_cut(self, monkeypatch: pytest.MonkeyPatch):
        monkeypatch.setattr(tcp, "UNSENT_SECONDS_MAX", 0.2)
        outcome: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            transport = TcpTransport(writer)
            try:
                for _ in range(100):
                    await transport.send(b"x" * 1_000_000)
            except OSError as error:
                outcome.set_result(error)

        server = await asyncio.start_server(serve, "127.0.0.1", 0)
        with socket.create_connection(server.sockets[0].getsockname()):
            error = await asyncio.wait_for(outcome, 20)
        server.close()
        assert isinstance(error, TimeoutError | ConnectionAbortedError)


class TestStart:
    """Invariant 10, over sockets."""

    def test_a_listener_before_recovery_is_refused(self, site: Site):
        order = StartOrder()
        order.bound()
        gateway = NodeGateway(site.owner, order, 10)
        with pytest.raises(StartOrderViolation):
            gateway.open()
        with pytest.raises(StartOrderViolation):
            asyncio.run(TcpNodeServer(gateway).listen("127.0.0.1", 0))
        gateway.pool.close(wait_seconds=1)

    def test_when_recovery_fails_nodes_connect_and_nothing_is_dispatched_until_it_succeeds(self, site: Site, points):
        """If recovery fails, the server keeps its connections but dispatches nothing by itself."""
        points["lifecycle.recovery.done"] = database_fails
        site.submitted(GID)
        with RunningPart(site) as part:
            node = part.negotiated()
            assert part.order.may_connect and not part.order.may_dispatch
            assert "recovery" in str(part.order.problem())
            found = readiness.findings()
            assert found["lifecycle recovery"] is not None
            assert "the disk is full" in str(RecoveryRun.objects.get(orbit_node_id=site.owner.node_id).error)
            node.assert_served()  # reports are taken
            part.gateway.deliver_once()
            assert site.row(GID).storage_node_id is None
            assert not node.seen("command")
            points["lifecycle.recovery.done"] = lambda: None
            node.command(GID, seconds=10)
            assert part.order.problem() is None
            assert RecoveryRun.objects.get(orbit_node_id=site.owner.node_id).error is None

    def test_what_an_earlier_process_left_is_recovered_before_anybody_may_connect(self, site: Site, points):
        site.submitted(GID)
        part = RunningPart(site)
        seen = []

        def look() -> None:
            """What stands open while recovery runs."""
            seen.append((part.order.may_connect, part.order.may_dispatch, part.address))

        points["lifecycle.recovery.done"] = look
        with part:
            assert seen == [(False, False, None)]
            part.negotiated()
