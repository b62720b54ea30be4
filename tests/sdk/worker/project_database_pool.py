"""Tasks neither share the sessions of Django's PostgreSQL pool nor use them up."""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.sdk.fake_node import QUEUE, FakeNode, running_node
from tests.support.postgres import private_postgres
from tests.support.project_environments import python_of
from tests.support.server import ROOT

PROGRAM = Path(__file__).with_name("program_with_database_pool.py")


@pytest.fixture(scope="module")
def served() -> Iterator[FakeNode]:
    with private_postgres() as postgres, running_node() as node:
        command = [str(python_of("pool")), "-P", str(PROGRAM), node.url, QUEUE, str(postgres.port)]
        with subprocess.Popen(command, env={"PYTHONPATH": str(ROOT / "sdk")}) as worker:
            yield node
            worker.kill()


@pytest.mark.parametrize("handler", ["fork in thread", "fork in process", "fork in test helper"])
def test_each_forked_process_has_its_own_session(served: FakeNode, handler: str) -> None:
    report = served.report_of(served.submit(handler))

    assert report.result is not None, report
    numbers, sessions, processes = zip(*json.loads(report.result), strict=True)
    assert numbers == tuple(range(40))
    assert len(set(sessions)) == len(set(processes))


@pytest.mark.parametrize("handler", ["thread", "to_thread", "transaction"])
def test_a_task_returns_its_connections(served: FakeNode, handler: str) -> None:
    outcomes = [served.report_of(served.submit(handler)).outcome for _ in range(3)]

    assert outcomes == ["SUCCEEDED"] * 3
