"""Crash points: nothing without the variable, and exactly the k-th passing with it."""

import os
import signal
import subprocess
import sys

import pytest

from tasks_app.databases import crash_points
from tests.support.programs import program_source

PROGRAM = program_source(__file__, "faults_program")


def run(order: str | None) -> subprocess.CompletedProcess[str]:
    environ = {**os.environ, "ORBIT_TEST_FAULT_POINT": order or ""}
    return subprocess.run([sys.executable, "-c", PROGRAM], env=environ, capture_output=True, text=True, timeout=30)


def test_without_an_order_a_point_is_an_empty_function():
    assert run(None).stdout.split() == ["0", "1", "2", "3"]
    assert crash_points.point is crash_points._noop


@pytest.mark.parametrize("count", [1, 3])
def test_the_process_dies_at_the_ordered_passing(count: int):
    done = run(f"here:kill:{count}")
    assert (done.returncode, done.stdout.split()) == (-signal.SIGKILL, [str(n) for n in range(count - 1)])


def test_a_point_may_raise_once():
    assert run("here:raise:2").stdout.split() == ["0", "fault", "here", "2", "3"]


def test_a_process_may_stop_itself_and_continue():
    environ = {**os.environ, "ORBIT_TEST_FAULT_POINT": "here:stop:1"}
    process = subprocess.Popen([sys.executable, "-c", PROGRAM], env=environ, stdout=subprocess.PIPE, text=True)
    try:
        _, status = os.waitpid(process.pid, os.WUNTRACED)
        assert os.WIFSTOPPED(status)
        process.send_signal(signal.SIGCONT)
        output, _ = process.communicate(timeout=30)
        assert output.split() == ["0", "1", "2", "3"]
    finally:
        process.kill()
