"""The relay killed with −9 at every place of its work, and the business before its commit: each committed row is
submitted exactly once, and nothing else is.
"""

import json
import re
import secrets
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from orbit_sdk import OrbitClient
from tests.sdk.contrib.django.programs.relay_program import ENTRIES
from tests.support.databases import private_database
from tests.support.fixtures import RunningOrbit
from tests.support.python import PythonProcess, run_python
from tests.support.server import ROOT
from tests.support.signals import signal_another_thread
from tests.support.waiting import eventually

PROGRAM = ("-m", "tests.sdk.contrib.django.programs.relay_program")


@pytest.fixture
def environ(orbit_server: RunningOrbit) -> Iterator[dict[str, str]]:
    """Of a project with a database of its own."""
    with private_database("outbox") as url:
        credentials = str(orbit_server.aged.path)
        yield {"ORBIT_URL": orbit_server.url, "ORBIT_CREDENTIALS_FILE": credentials, "BUSINESS_DATABASE_URL": url}


def test_each_committed_row_is_submitted_exactly_once_wherever_the_relay_dies(
    orbit_server: RunningOrbit, environ: dict[str, str]
) -> None:
    with OrbitClient.from_credentials_file(orbit_server.aged.path, url=orbit_server.url) as orbit:
        queue_id = orbit.create_queue(f"outbox-{secrets.token_hex(6)}").queue_id
        done = run_python(*PROGRAM, "crash", queue_id, env=environ, cwd=ROOT, timeout=120)
        tasks = list(orbit.list_tasks(queue=queue_id))

    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert result["deaths"] >= 2 * (4 + 2 + 2), "before and after four reads, two requests and two updates"
    assert len(tasks) == (result["deaths"] + 1) * ENTRIES
    assert sorted(result["entries"]) == sorted([task.task_id, "SENT"] for task in tasks)


def test_an_idle_relay_handles_sigterm_whichever_thread_gets_it(environ: dict[str, str], tmp_path: Path) -> None:
    log = tmp_path / "log"
    relay = PythonProcess([*PROGRAM, "idle"], env=environ, cwd=ROOT, stdout=log, stderr=log)
    try:
        eventually(lambda: is_asleep(relay.pid), describe=log.read_text)
        signal_another_thread(relay.pid, signal.SIGTERM)
        assert relay.wait(30) == 0
    finally:
        relay.kill()


def is_asleep(pid: int) -> bool:
    """Whether the main thread did nothing for a while, after it has taken over SIGTERM."""

    def looked() -> tuple[str, bool]:
        stat = Path(f"/proc/{pid}/task/{pid}/stat").read_text().rpartition(")")[2].split()
        caught = re.search(r"SigCgt:\s*(\w+)", Path(f"/proc/{pid}/status").read_text())
        return f"{stat[11]} {stat[12]}", caught is not None and bool(int(caught[1], 16) >> signal.SIGTERM - 1 & 1)

    before = looked()
    time.sleep(0.5)
    return before == looked() and before[1]
