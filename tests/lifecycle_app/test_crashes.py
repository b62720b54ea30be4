"""kill −9 at every commit boundary of create, submit, report, delete, reconcile, delivery and recovery.

Each run walks through the crash points of one story: a node is started with one point armed, does what leads there,
dies, and is looked at from outside while it is dead; the next start recovers and has the next point armed. In the end
everything is brought to rest and must add up: at most one submit per generation, metering exactly once, nothing
revived, nothing acknowledged before its commit. `before_…` stands just before a commit, the others just behind one.
"""

import contextlib
import re
import signal
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import httpx2
import pytest

from tests.lifecycle_app.peers import Peer
from tests.lifecycle_app.world import World
from tests.support.receiver import Receiver
from tests.support.server import ROOT, ServerProcess
from tests.support.waiting import eventually


@dataclass
class Play:
    """What leads to a crash point. Each step is about `gid`."""

    world: World
    gid: int = 0
    nodes: dict[str, Peer] = field(default_factory=dict)

    def node(self, name: str = "node-1") -> Peer:
        """A storage node, connected to the Orbit node that runs now."""
        if name in self.nodes:
            return self.nodes[name].join()
        self.nodes[name] = Peer(name=name, token=self.world.credentials.token, port=self.world.node_port)
        self.world.nodes.append(self.nodes[name])
        return self.nodes[name].join()

    @contextlib.contextmanager
    def awaiting(self, event: str, node: str = "node-1", **members: Any) -> Iterator[None]:
        """Waits behind the block for that event, or for the end of the connection: the Orbit node was killed."""
        wanted, after = {"event": event, **members}.items(), len(self.nodes[node].events)
        yield
        self.nodes[node].wait_for(
            lambda one: wanted <= one.items() or one["event"] == "closed", seconds=60, after=after
        )

    def create(self, word: str = "accept", step: str = "submit", status: int = 201) -> None:
        self.world.upstream.will(step, self.gid, word)
        self.world.created(self.gid, status)

    def deliver(self) -> None:
        self.node()
        with self.awaiting("command", gid=self.gid):
            self.create()

    def send(self, name: str, **entry: Any) -> None:
        with self.awaiting("ack", reportId=f"{name}-{self.gid}"):
            self.nodes["node-1"].report({"gid": self.gid, **entry}, report_id=f"{name}-{self.gid}")

    def report(self) -> None:
        self.deliver()
        self.send("report", status=1, progress=10)

    def delete(self) -> None:
        self.report()
        with self.awaiting("command", gid=self.gid, action="DELETE"):
            self.world.delete_operation(self.gid)

    def confirm(self) -> None:
        self.delete()
        self.send("gone", deleted=True)

    def fail_to_delete(self) -> None:
        self.delete()
        self.send("failed", error="the files are in use")

    def create_again(self, word: str = "accept", status: int = 201) -> None:
        """A second generation, on a tombstone."""
        self.confirm()
        self.create(word, status=status)

    def reconcile(self, decision: str) -> None:
        self.create("drop_after_effect" if decision == "SUBMITTED" else "drop_before_effect", status=202)
        self.world.decided(self.gid, decision)

    def reconcile_deleted(self) -> None:
        self.create()
        self.world.delete_operation(self.gid)
        self.world.decided(self.gid, "DELETED")

    def reassign(self) -> None:
        self.deliver()
        self.node("node-2")
        with self.awaiting("command", "node-2", gid=self.gid):
            self.world.decided(self.gid, "REASSIGN")

    def adopt(self, *, report: bool) -> None:
        """A row from before gets its first generation, by a report or by its delete."""
        self.world.old_row(self.gid)
        self.node()
        self.send("adopted", status=3) if report else self.world.delete_operation(self.gid)


Lead = Callable[[Play], Any] | None
# The point, and what leads to it; `:2` means at its second passing. A point of recovery is passed by the next start.
# A death just before a commit leaves what a rollback leaves, whatever led there: those points are tried once.
STORIES: dict[str, list[tuple[str, Lead]]] = {
    "create": [
        ("lifecycle.create.week_made", Play.create),
        ("lifecycle.create.before_reserved", Play.create),
        ("lifecycle.create.reserved", Play.create),
        ("lifecycle.create.prepared", Play.create),
        ("lifecycle.create.before_released", lambda play: play.create("refuse", step="prepare", status=502)),
        ("lifecycle.create.released", lambda play: play.create("refuse", step="prepare", status=502)),
        ("lifecycle.create.before_submitting", Play.create),
    ],
    "submit": [
        ("lifecycle.create.submitting", Play.create),
        ("lifecycle.create.answered", Play.create),
        ("lifecycle.metered", Play.create),
        ("lifecycle.create.before_submitted", Play.create),
        ("lifecycle.create.submitted", Play.create),
        ("lifecycle.create.before_unknown", lambda play: play.create("drop_after_effect", status=202)),
        ("lifecycle.create.unknown", lambda play: play.create("drop_before_effect", status=202)),
        ("lifecycle.create.before_refused", lambda play: play.create("refuse", status=502)),
        ("lifecycle.create.refused", lambda play: play.create("refuse", status=502)),
        ("lifecycle.notify.taken", Play.create),
        ("lifecycle.notify.sent", Play.create),
        ("lifecycle.notify.recorded", Play.create),
    ],
    "report": [
        ("lifecycle.connect.before_commit", Play.deliver),
        ("lifecycle.connect.committed", Play.deliver),
        ("lifecycle.deliver.before_assigned", Play.deliver),
        ("lifecycle.deliver.assigned", Play.deliver),
        ("lifecycle.deliver.before_marked", Play.deliver),
        ("lifecycle.deliver.marked", Play.deliver),
        ("lifecycle.report.before_commit", Play.report),
        ("lifecycle.report.committed", Play.report),
    ],
    "delete": [
        ("lifecycle.delete.before_requested", Play.delete),
        ("lifecycle.delete.requested", Play.delete),
        ("lifecycle.report.committed:2", Play.fail_to_delete),
        ("lifecycle.report.before_commit:2", Play.confirm),
        ("lifecycle.report.committed:2", Play.confirm),
    ],
    "a row from before": [
        ("lifecycle.report.committed", lambda play: play.adopt(report=True)),
        ("lifecycle.delete.requested", lambda play: play.adopt(report=False)),
    ],
    "reconcile": [
        ("lifecycle.reconcile.before_commit", lambda play: play.reconcile("SUBMITTED")),
        ("lifecycle.reconcile.committed", lambda play: play.reconcile("SUBMITTED")),
        ("lifecycle.reconcile.committed", lambda play: play.reconcile("NOT_SUBMITTED")),
        ("lifecycle.lookup.answered", lambda play: play.reconcile("LOOKUP")),
        ("lifecycle.lookup.before_commit", lambda play: play.reconcile("LOOKUP")),
        ("lifecycle.lookup.committed", lambda play: play.reconcile("LOOKUP")),
        ("lifecycle.reconcile.committed", Play.reconcile_deleted),
        ("lifecycle.reconcile.committed", Play.reassign),
    ],
    "a second generation": [
        ("lifecycle.create.reserved:2", Play.create_again),
        ("lifecycle.create.submitting:2", Play.create_again),
        ("lifecycle.create.submitted:2", Play.create_again),
        ("lifecycle.create.refused", lambda play: play.create_again("refuse", 502)),
    ],
    # What each of these leaves behind is what the starts behind it recover, and die of it.
    "recovery": [
        ("lifecycle.create.submitting", Play.create),
        ("lifecycle.recovery.before_commit", None),
        ("lifecycle.recovery.committed", None),
        ("lifecycle.recovery.done", None),
        ("lifecycle.create.reserved", Play.create),
        ("lifecycle.recovery.before_commit", None),
        ("lifecycle.recovery.committed", None),
        ("lifecycle.recovery.done", None),
    ],
}


def test_no_crash_point_is_left_out():
    """The sweep covers whatever points the code has."""
    named = {
        name
        for path in (ROOT / "lifecycle_app").rglob("*.py")
        for name in re.findall(r'crash_points\.point\("([^"]+)"\)', path.read_text())
    }
    assert named == {point.partition(":")[0] for story in STORIES.values() for point, _ in story}


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("story", STORIES)
def test_killed_at_every_commit_boundary_nothing_is_doubled_revived_or_acknowledged_early(
    world: World, weekly_limit: None, story: str
):
    play = Play(world)
    with Receiver() as webhook:
        for play.gid, (fault, lead) in enumerate(STORIES[story], start=1):
            server = start(world, fault, wait=lead is not None, ORBIT_NOTIFY_URL=webhook.url)
            if lead is not None:
                with contextlib.suppress(httpx2.HTTPError, AssertionError, OSError):
                    lead(play)
            assert_killed(server, fault)
            world.assert_sound()
        start(world, ORBIT_NOTIFY_URL=webhook.url)
        bring_to_rest(play)
        world.assert_sound()
        assert_notified_after_all(world, webhook)


@pytest.fixture
def weekly_limit(world: World) -> Iterator[None]:
    """With a limit a create has one more commit: it makes the requester's row of the week."""
    world.outside.rows("UPDATE orbit_namespace SET weekly_limit = 1000000 WHERE name = 'lifecycle'")
    yield
    world.outside.rows("UPDATE orbit_namespace SET weekly_limit = NULL WHERE name = 'lifecycle'")


def start(world: World, fault: str = "", **options: Any) -> ServerProcess:
    if fault:
        name, _, passing = fault.partition(":")
        options["ORBIT_TEST_FAULT_POINT"] = f"{name}:kill:{passing or 1}"
    return world.start(ORBIT_NODE_ID="the-node", **options)


def assert_killed(server: ServerProcess, fault: str) -> None:
    """The armed point was passed: the process killed itself."""
    status = eventually(lambda: server.process.poll(), describe=lambda: (fault, server.log_tail(5)))
    assert status == -signal.SIGKILL, f"{fault}: {status}\n{server.log_tail()}"


def bring_to_rest(play: Play) -> None:
    """Nothing stays under way: what is UNKNOWN is reconciled to the truth, rows reach their node, deletes end."""
    world = play.world
    assert set(world.outside.states().values()) <= {"SUBMITTED", "UNKNOWN", "DELETE_PENDING", "DELETED"}
    for name in play.nodes or ["node-1"]:
        play.node(name)
    for gid, state in world.outside.states().items():
        if state == "UNKNOWN":
            operation_id = world.operation(gid)["operation_id"]
            found = world.decided(gid, "LOOKUP")["lookup"].get("operation_id") == operation_id
            assert found is (operation_id in world.upstream.effects(gid))
            world.decided(gid, "SUBMITTED" if found else "NOT_SUBMITTED")
    assert "UNKNOWN" not in world.outside.states().values()
    for gid in sorted({*world.outside.states(), *world.outside.shown()}):
        finish(play, gid)
    assert set(world.outside.states().values()) <= {"DELETED"}
    assert world.outside.shown() == {}


def finish(play: Play, gid: int) -> None:
    """A row that is alive is downloaded and deleted; each command reaches its node, under the id that is known."""
    world = play.world

    def its_node() -> Peer:
        return play.nodes[eventually(lambda: world.operation(gid).get("storage_node"))]

    now = world.operation(gid)
    if now["state"] == "DELETED":
        return
    if now["status"] == "SUBMITTED":
        its_node().command(gid, operationId=now["operation_id"])
    if now["status"] != "DELETE_PENDING":
        now = world.delete_operation(gid)
    node = its_node()
    node.command(gid, "DELETE", operationId=now["delete_operation_id"])
    node.ack(node.report({"gid": gid, "deleted": True}))


def assert_notified_after_all(world: World, webhook: Receiver) -> None:
    """Every notification reaches the receiver, under one id, however often it was sent."""

    def received() -> set[tuple[str, str, str]]:
        return {(body["id"], body["operation_id"], body["status"]) for body in webhook.bodies}

    expected = set(world.outside.rows("SELECT notification_id, operation_id, status FROM orbit_notification"))
    # One that a killed node had taken waits 20 s for its sender.
    world.outside.rows("UPDATE orbit_notification SET next_attempt_at = 0 WHERE next_attempt_at IS NOT NULL")
    eventually(lambda: received() == expected, describe=lambda: expected ^ received())


@pytest.mark.slow
def test_a_delete_whose_confirmation_dies_with_the_node_is_confirmed_again(world: World):
    play, fault = Play(world, gid=1), "lifecycle.report.before_commit:2"
    server = start(world, fault)
    play.confirm()
    assert_killed(server, fault)
    assert world.outside.states() == {1: "DELETE_PENDING"}
    assert "gone-1" not in play.nodes["node-1"].acknowledged()
    start(world)
    play.node().ack("gone-1")  # it keeps what was not acknowledged, and sends it again
    assert world.outside.states() == {1: "DELETED"}
    world.assert_sound()
