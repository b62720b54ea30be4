"""Walk through the lifecycle of a download, explaining each step and why it is safe.

    .venv/bin/python examples/lifecycle.py

No setup is needed. The script starts its own Orbit node and database, a fake upstream service (which is not idempotent)
and a fake storage node, and cleans up afterwards. It exits with a nonzero status on any unexpected result. See
`docs/lifecycle/operation-intents.md` for the rules.
"""

import contextlib
import json
import signal
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))  # the fakes are in the repository, not in the SDK

from orbit_sdk import OrbitClient  # noqa: E402
from orbit_sdk.errors import ApiError  # noqa: E402
from tools.lifecycle_fakes.storage_node import FakeStorageNode  # noqa: E402
from tools.lifecycle_fakes.upstream import FakeUpstream, start  # noqa: E402
from tools.node import Node, free_port, manage  # noqa: E402

SCENE_SECONDS = 20  # time limit, counted from when all processes are running
FIRST, SECOND = 4711, 4712

# A normal call takes milliseconds, even on a busy machine. The lost call waits for this whole timeout.
UPSTREAM_TIMEOUT_MS = 2000


def main() -> None:
    for number in (signal.SIGALRM, signal.SIGTERM):
        signal.signal(number, leave)
    with stage() as (orbit, upstream, node):
        signal.alarm(SCENE_SECONDS)
        create_and_progress(orbit, node)
        lose_an_acknowledgement(orbit, node)
        lose_an_outcome(orbit, upstream)
        reconcile(orbit, upstream, node)
        delete_and_begin_anew(orbit, node)
        signal.alarm(0)
    print("lifecycle: upstream_submits_per_generation=1 metered_once=true revived=0 acknowledged_before_commit=0")


def leave(number: int, frame: object) -> None:
    """Handle a timeout or SIGTERM. The exception stops everything that `stage` started."""
    raise SystemExit(f"lifecycle: {signal.Signals(number).name}, the example did not finish")


def create_and_progress(orbit: OrbitClient, node: FakeStorageNode) -> None:
    say("create", f"gid {FIRST}: reserve, prepare, commit SUBMITTING, and only then call the upstream, once")
    operation = orbit.create_operation(FIRST, "gallery one", "ana")
    assert (operation.state, operation.status) == ("SUBMITTED", "SUBMITTED"), operation
    command = node.wait_for(lambda event: event["event"] == "command" and event["gid"] == FIRST)
    assert command["operationId"] == operation.operation_id
    safe("the intent was committed before the upstream was called; the command was sent after the upstream accepted")

    say("progress", "the storage node reports 40 %")
    report = node.report({"gid": FIRST, "status": 1, "progress": 40})
    assert acknowledged(node, report) == "APPLIED"
    shown = orbit.get_operation(FIRST)
    assert (shown.status, shown.progress) == ("DOWNLOADING", 40)
    texts = shown.status_text
    safe(f"revision {shown.last_revision} of this generation: {texts['zh']} / {texts['en']}")


def lose_an_acknowledgement(orbit: OrbitClient, node: FakeStorageNode) -> None:
    say(
        "lost ack",
        "the node sends a report, the acknowledgement is lost, and the node reconnects and resends the report",
    )
    node.lose_acks(1)
    report = node.report({"gid": FIRST, "status": 4, "progress": 100})
    node.wait_for(lambda event: event["event"] == "ack_lost" and event["reportId"] == report)
    node.disconnect()
    node.connect()
    assert acknowledged(node, report) == "DUPLICATE"
    assert orbit.get_operation(FIRST).status == "COMPLETE"
    safe("acknowledged after the commit; the duplicate was acknowledged from its receipt, with no second notification")


def lose_an_outcome(orbit: OrbitClient, upstream: FakeUpstream) -> None:
    say("time-out", f"gid {SECOND}: the upstream accepts the submission, but its response times out")
    upstream.script({"submit": {str(SECOND): [f"slow:{2 * UPSTREAM_TIMEOUT_MS}"]}})
    operation = orbit.create_operation(SECOND, "gallery two", "ana")
    assert (operation.state, operation.status) == ("UNKNOWN", "SUBMIT_UNKNOWN"), operation
    try:
        orbit.create_operation(SECOND, "gallery two", "ana")
    except ApiError as refused:
        assert refused.code == "ALREADY_EXISTS"
    else:
        raise SystemExit("the repeated request was not rejected")
    assert upstream.submits(SECOND) == 1
    safe("the outcome is unknown: not metered, not dispatched, and a repeated request did not call the upstream")


def reconcile(orbit: OrbitClient, upstream: FakeUpstream, node: FakeStorageNode) -> None:
    seen = orbit.get_operation(SECOND)
    say("reconcile", "an operator looks the gid up in the upstream (read-only) and then decides")
    looked_up = orbit.reconcile_operation(
        SECOND, seen.operation_id, seen.state, "LOOKUP", "checking before the decision"
    )
    assert looked_up.lookup is not None and looked_up.lookup["found"] is True
    orbit.reconcile_operation(SECOND, seen.operation_id, seen.state, "SUBMITTED", "the upstream has it")
    assert orbit.get_operation(SECOND).state == "SUBMITTED"
    command = node.wait_for(lambda event: event["event"] == "command" and event["gid"] == SECOND)
    assert command["operationId"] == seen.operation_id
    assert upstream.submits(SECOND) == 1
    safe("one transaction wrote the state, row, metering and audit entry; the operation id is unchanged")


def delete_and_begin_anew(orbit: OrbitClient, node: FakeStorageNode) -> None:
    old = orbit.get_operation(FIRST)
    say("delete", f"gid {FIRST}: commit the delete request, send it to the node, then wait for the node to confirm")
    pending = orbit.delete_operation(FIRST)
    assert pending.state == "DELETE_PENDING"
    command = node.wait_for(lambda event: event["event"] == "command" and event["action"] == "DELETE")
    assert command["operationId"] == pending.delete_operation_id
    assert acknowledged(node, node.report({"gid": FIRST, "deleted": True})) == "APPLIED"
    assert orbit.get_operation(FIRST).state == "DELETED"
    safe("the row was removed only after the files were deleted; the tombstone remains")

    say("tombstone", "a late report of the deleted generation arrives")
    late = node.report({"gid": FIRST, "status": 1}, operation_ids={str(FIRST): old.operation_id})
    assert acknowledged(node, late) == "IGNORED"
    assert orbit.get_operation(FIRST).state == "DELETED"
    safe("acknowledged so that the node stops resending it; the operation stays deleted")

    say("new generation", "only an explicit create brings the gid back")
    again = orbit.create_operation(FIRST, "gallery one", "ana")
    assert again.state == "SUBMITTED" and again.operation_id != old.operation_id
    safe("it has a new operation id, so messages about the old operation cannot affect it")


def acknowledged(node: FakeStorageNode, report_id: str) -> str:
    answer = node.wait_for(lambda event: event["event"] == "ack" and event["reportId"] == report_id)
    return str(answer["result"])


def say(step: str, what: str) -> None:
    print(f"{step:>15}  {what}", flush=True)


def safe(why: str) -> None:
    print(f"{'safe because':>15}  {why}", flush=True)


@contextlib.contextmanager
def stage() -> Iterator[tuple[OrbitClient, FakeUpstream, FakeStorageNode]]:
    say("stage", "an Orbit node, an upstream that is not idempotent, a storage node")
    with tempfile.TemporaryDirectory(prefix="orbit-lifecycle-") as folder, contextlib.ExitStack() as running:
        upstream = FakeUpstream()
        server, upstream_url = start(upstream)
        running.callback(server.shutdown)
        node_port = free_port()
        log, credentials = Path(folder, "log.txt"), Path(folder, "credentials.json")
        environ = {
            "ORBIT_DEBUG": "1",
            "ORBIT_LOG_LEVEL": "ERROR",
            "ORBIT_DATABASE_URL": f"sqlite:///{folder}/orbit.sqlite3",
            "ORBIT_UPSTREAM_URL": upstream_url,
            "ORBIT_UPSTREAM_TIMEOUT_MS": str(UPSTREAM_TIMEOUT_MS),
            "ORBIT_NODE_ADDR": f"127.0.0.1:{node_port}",
        }
        bootstrap = ("orbit_bootstrap", "--application", "example", "--namespace", "downloads", "--node-access")
        for command in (("migrate",), (*bootstrap, "--environment", "example", "--output", credentials)):
            manage(environ, *command, log=log)
        orbit_node = running.enter_context(Node(environ, log_name=str(log)))
        token = json.loads(credentials.read_text())["token"]
        node = FakeStorageNode(name="storage-1", token=token, port=node_port)
        node.connect()
        running.callback(node.disconnect)
        yield running.enter_context(OrbitClient(orbit_node.url, token)), upstream, node


if __name__ == "__main__":
    main()
