"""The children of handlers with `process=True` are forked from a process that has loaded the program."""

import json
import os
import signal
import sys
from pathlib import Path

import pytest

from tests.sdk.fake_node import FakeNode
from tests.support.programs import program_source
from tests.support.sdk.worker_programs import program
from tests.support.waiting import eventually

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="other systems spawn each child")
PROGRAM = program_source(__file__, "spawned_template_program")


@pytest.fixture
def path(tmp_path: Path) -> Path:
    (tmp_path / "shop.py").write_text(PROGRAM)
    return tmp_path / "shop.py"


def describe_child(node: FakeNode) -> dict[str, int]:
    return json.loads(node.report_of(node.submit("describe")).result or "")


@pytest.mark.smoke
def test_the_program_is_loaded_once_for_all_children(node: FakeNode, tmp_path: Path, path: Path) -> None:
    with program(node, tmp_path, "logs", path=path) as worker:
        first = describe_child(node)
        node.report_of(node.submit("die"))
        second = describe_child(node)
        worker.terminate()
        _, errors = worker.communicate(timeout=20)

    assert first["loaded_by"] == second["loaded_by"]
    assert len({worker.pid, first["loaded_by"], first["pid"], second["pid"]}) == 4
    assert (worker.returncode, Path(f"/proc/{first['loaded_by']}").exists()) == (0, False), errors


@pytest.mark.slow
@pytest.mark.parametrize("resource", ["thread", "connection", "subprocess", "database"])
def test_a_child_loads_a_program_that_cannot_be_shared(node: FakeNode, tmp_path: Path, path: Path, resource: str):
    with program(node, tmp_path, resource, path=path):
        child = describe_child(node)

    assert child["loaded_by"] == child["pid"]


def test_a_dead_template_is_replaced(node: FakeNode, tmp_path: Path, path: Path) -> None:
    with program(node, tmp_path, "nothing", path=path):
        first = describe_child(node)
        os.kill(first["loaded_by"], signal.SIGKILL)
        eventually(lambda: Path(f"/proc/{first['loaded_by']}/stat").read_text().rpartition(")")[2].split()[0] == "Z")
        assert node.report_of(node.submit("die")).outcome == "LOST"
        second = describe_child(node)

    assert second["loaded_by"] not in (first["loaded_by"], second["pid"])
