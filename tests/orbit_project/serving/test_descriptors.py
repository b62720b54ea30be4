"""Connections never take the file descriptors that the database needs, and a node recovers from having none."""

import os
import resource
from pathlib import Path

import pytest

from tests.orbit_project.serving.conftest import StartNode, head
from tests.support.python import run_python
from tests.support.server import ROOT

ASK = """
import resource, sys
soft, hard, wanted, beside = map(int, sys.argv[1:])
resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
from orbit_project.serving.server_limits import connections_allowed
print(connections_allowed(wanted, others=beside), resource.getrlimit(resource.RLIMIT_NOFILE)[0])
"""


@pytest.mark.parametrize(
    ("soft", "hard", "wanted", "beside", "allowed", "raised_to"),
    [
        (256, 4000, 1024, 0, 1024, 1280),  # the usual soft limit is no reason to have fewer
        (4000, 4000, 1024, 0, 1024, 4000),
        (256, 1024, 1024, 0, 768, 1024),  # all but the reserve
        (256, 1056, 600, 200, 600, 1056),
        (256, 1056, 1200, 400, 600, 1056),  # both doors together: 800
        (256, 1056, 400, 1200, 200, 1056),
        (200, 200, 1024, 0, 16, 200),
    ],
)
def test_a_door_has_what_it_wants_or_its_share(
    soft: int, hard: int, wanted: int, beside: int, allowed: int, raised_to: int
):
    asked = [str(number) for number in (soft, hard, wanted, beside)]
    done = run_python("-c", ASK, *asked, env={}, cwd=ROOT, timeout=60)
    assert done.stdout.split() == [str(allowed), str(raised_to)]


def test_node_gets_its_spare_descriptor_back_after_a_shortage(start_node: StartNode):
    """A limit of 0 has the effect of a thread that takes the spare descriptor while Twisted has released it."""
    node = start_node()
    pid = node.process.pid

    def null_descriptors() -> int:
        return [os.path.realpath(link) for link in Path(f"/proc/{pid}/fd").iterdir()].count(os.devnull)

    before = null_descriptors()
    soft, hard = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (0, hard))
    waiting = node.connect(head("GET /livez"))
    node.await_line("Too many open files")
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (soft, hard))

    assert waiting.read_reply().status == 200
    assert null_descriptors() == before
    assert "connections cannot be accepted" in node.log
    assert "internal server error" not in node.log
