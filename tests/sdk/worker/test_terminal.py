"""A worker's children are background jobs of its terminal, which must not stop them."""

import os
import sys
from pathlib import Path

import pytest

from tests.sdk.fake_node import FakeNode
from tests.support.programs import program_source
from tests.support.sdk.worker_programs import program, terminate

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="it needs the program setsid")
PROGRAM = program_source(__file__, "terminal_program")
STATUSES = {
    "stty -echo": "1",
    "cat": "0",
    "stty tostop < /dev/tty": "0",
    "echo progress > /dev/tty": "0",
    "cat /dev/tty": "1",
}


def test_a_program_that_uses_the_terminal_does_not_stop_its_task(node: FakeNode, tmp_path: Path) -> None:
    (path := tmp_path / "program.py").write_text(PROGRAM)
    keyboard, terminal = os.openpty()
    launcher = ("sh", "-c", f'exec setsid --ctty "$@" <> {os.ttyname(terminal)}', "sh")

    with open(keyboard), open(terminal), program(node, tmp_path, path=path, launcher=launcher) as process:
        statuses = {command: node.report_of(node.submit("shell", command)).result for command in STATUSES}
        terminate(process)

    assert statuses == STATUSES
