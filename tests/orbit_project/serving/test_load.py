"""Everything in a node that reacts to overload gets the `Load` that the node's throttle writes."""

import json

from tests.support.programs import program_source
from tests.support.server import manage

# Prints, for each reader, whether each of its instances or calls got the throttle's object.
INSPECT_NODE = program_source(__file__, "load_inspect_node")
READERS = (
    "BoundedPool",
    "FairSelector",
    "WorkersHub",
    "Loop",
    "Batcher",
    "EventTail",
    "NodeGateway",
    "fire_due",
    "sweep_due",
    "Yields",
)


def test_every_reader_gets_the_load_of_the_node() -> None:
    """Builds a node with all roles. It is not started, so it connects to nothing."""
    done = manage(
        "sqlite:///unused.sqlite3",
        *("shell", "--no-imports", "--command", INSPECT_NODE),
        ORBIT_NOTIFY_URL="http://127.0.0.1/unused",
        ORBIT_OUTBOXES="a/b=sqlite:///unused.sqlite3",
    )
    assert done.returncode == 0, done.stderr
    has_the_load = {name: set(found) for name, found in json.loads(done.stdout).items()}
    assert has_the_load == {name: {True} for name in READERS}
