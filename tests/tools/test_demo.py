"""`make demo` in this very checkout: the lines that it must print, status 0, nothing left running."""

import fcntl
import os
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.server import ROOT, free_port

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.usefixtures("the_only_demo")]


@pytest.fixture
def the_only_demo() -> Iterator[None]:
    """Nobody else uses the database of this checkout, in `var`."""
    lock = ROOT / "var" / "test_demo.lock"
    lock.parent.mkdir(exist_ok=True)
    with lock.open("w") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        yield


def processes_of_this_checkout() -> set[str]:
    """Command lines of the processes that run on the database of this checkout."""
    found = set()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has ended, or is somebody else's
            is_here = (process / "cwd").readlink() == ROOT
            if is_here and b"ORBIT_DATABASE_URL=sqlite:///var/" in (process / "environ").read_bytes():
                found.add(f"{process.name} {(process / 'cmdline').read_bytes()!r}")
    return found


def make(target: str) -> subprocess.CompletedProcess[str]:
    environ = {"PATH": os.environ["PATH"]}  # no HOME, no locale, no settings
    return subprocess.run(
        ["make", target], cwd=ROOT, env=environ, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
    )


def test_the_demo_runs_tasks_reconciles_a_killed_one_and_leaves_nothing_running():
    before = processes_of_this_checkout()

    done = make("demo")

    assert done.returncode == 0, done.stdout + done.stderr
    assert "submitted_priorities=0,9,4 executed_priorities=9,4,0" in done.stdout
    assert "completed=3 attempts_per_task=1 worker_drained=true" in done.stdout
    assert "REJECTED" in done.stdout
    assert "UNKNOWN: did 'charge' happen? Its worker was killed" in done.stdout
    assert "SUCCEEDED: payment-4711" in done.stdout
    assert "charged once" in done.stdout
    assert (ROOT / "var" / "demo.credentials.json").stat().st_mode & 0o777 == 0o600
    assert processes_of_this_checkout() - before == set()
    examined = make("doctor")
    assert examined.returncode == 0, examined.stdout + examined.stderr
    assert "FIX" not in examined.stdout


def test_a_node_for_trying_out_ends_with_whoever_started_it():
    before = processes_of_this_checkout()
    command = [ROOT / ".venv" / "bin" / "python", "-m", "tools.run"]
    address = f"127.0.0.1:{free_port()}"
    environ = {"PATH": os.environ["PATH"], "ORBIT_HTTP_ADDR": address}
    running = subprocess.Popen(command, cwd=ROOT, env=environ, stdout=subprocess.PIPE, text=True)
    assert running.stdout is not None
    assert address in next(line for line in running.stdout if "API:" in line)
    assert any("Ctrl-C ends it" in line for line in running.stdout)
    assert processes_of_this_checkout() - before

    running.terminate()

    assert running.wait() == 0
    assert processes_of_this_checkout() - before == set()
