"""`examples/lifecycle.py`, run as a newcomer runs it."""

import os
import signal
import subprocess
import sys
from subprocess import PIPE

import pytest

from tests.support.server import ROOT

STEPS = ["create", "progress", "lost ack", "time-out", "reconcile", "delete", "tombstone", "new generation"]


pytestmark = pytest.mark.slow


def start() -> subprocess.Popen[str]:
    """In a process group of its own, with whatever it starts."""
    environ = {name: value for name, value in os.environ.items() if not name.startswith(("ORBIT_", "DJANGO_"))}
    command = [sys.executable, "examples/lifecycle.py"]
    return subprocess.Popen(command, env=environ, cwd=ROOT, stdout=PIPE, stderr=PIPE, text=True, process_group=0)


def test_the_story_is_played_to_its_end_with_each_step_explained():
    play = start()
    output, errors = play.communicate(timeout=110)
    assert play.returncode == 0, output + errors
    lines = output.splitlines()
    told = [line[:15].strip() for line in lines if line[:15].strip() in STEPS]
    assert told == STEPS
    assert sum(line.strip().startswith("safe because") for line in lines) == len(STEPS)
    assert lines[-1] == (
        "lifecycle: upstream_submits_per_generation=1 metered_once=true revived=0 acknowledged_before_commit=0"
    )


def test_a_story_that_is_cut_short_says_so_and_leaves_no_process_behind():
    play = start()
    assert play.stdout is not None
    while "create" not in play.stdout.readline():
        assert play.poll() is None
    play.send_signal(signal.SIGTERM)
    _, errors = play.communicate(timeout=60)
    assert play.returncode == 1
    assert "SIGTERM, the example did not finish" in errors
    with pytest.raises(ProcessLookupError):
        os.killpg(play.pid, 0)
