"""A worker replaces a reaper that was killed."""

import signal
import subprocess
import sys

import pytest

WORKER = """
import os, signal, subprocess, time
from contextlib import suppress
from pathlib import Path
from orbit_sdk.worker.running.system.orphans import guard_against_orphans

def reaper(other_than=None):
    while True:
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            with suppress(OSError):
                if b"reaper.py\\0%d\\0" % os.getpid() in path.read_bytes() and int(path.parent.name) != other_than:
                    return int(path.parent.name)
        time.sleep(0.02)

with guard_against_orphans():
    subprocess.Popen(["sh", "-c", "sleep 60; echo survived"])
    first = reaper()
    os.kill(first, signal.SIGKILL)
    os.kill(reaper(other_than=first), signal.SIGTERM)
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a reaper")
def test_the_next_reaper_ignores_stop_signals_and_ends_earlier_subprocesses():
    done = subprocess.run([sys.executable, "-c", WORKER], capture_output=True, timeout=100, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (-signal.SIGKILL, b"", b"")
