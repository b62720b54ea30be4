"""A worker replaces a reaper that was killed."""

import signal
import subprocess
import sys

import pytest

from tests.support.programs import program_source

WORKER = program_source(__file__, "reaper_restart_worker")


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a reaper")
def test_the_next_reaper_ignores_stop_signals_and_ends_earlier_subprocesses():
    done = subprocess.run([sys.executable, "-c", WORKER], capture_output=True, timeout=100, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (-signal.SIGKILL, b"", b"")
