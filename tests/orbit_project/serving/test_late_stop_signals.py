"""Stop signals that reach a command after its event loop has closed."""

import signal
import subprocess
import sys

import pytest

from tests.support.programs import program_source

COMMAND = program_source(__file__, "late_stop_signals_command")


@pytest.mark.parametrize(
    ("number", "duplicate_seconds", "status"),
    [(signal.SIGTERM, 600, 0), (signal.SIGINT, 600, 0), (signal.SIGTERM, 0, -signal.SIGTERM)],
)
def test_only_a_new_request_changes_the_exit_status(number, duplicate_seconds, status):
    command = [sys.executable, "-c", COMMAND, str(number), str(duplicate_seconds)]
    done = subprocess.run(command, capture_output=True, timeout=100, check=False)
    assert (done.returncode, done.stderr) == (status, b"")
