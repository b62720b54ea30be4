"""Tasks that have lost a worker are kept apart, with a real node and real crashes."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.deadlines import expire_leases
from tests.support.fixtures import Site
from tests.support.programs import program_source
from tests.support.python import PythonProcess
from tests.support.waiting import eventually
from tests.workers_app.nodes import SAFE, Node, serving, task_id

pytestmark = pytest.mark.slow

WORKER = program_source(__file__, "crashing_task_worker")


@pytest.fixture
def node(fresh_site: Site) -> Iterator[Node]:
    with serving(fresh_site) as running, Node(running) as node:
        yield node


def test_only_the_task_that_kills_its_worker_fails(node: Node, tmp_path: Path) -> None:
    tasks = [node.submit(handler=name, retry=SAFE) for name in ("culprit", "harmless", "harmless")]
    environ = {"PATH": os.environ["PATH"], "ORBIT_URL": node.running.url, "ORBIT_TOKEN": node.token}
    log = tmp_path / "worker.log"
    workers: list[PythonProcess] = []

    def states() -> list[str]:
        if not workers or workers[-1].poll() is not None:
            expire_leases(node.running.site.database_url, node.queue_id)
            arguments = ["-c", WORKER, node.queue_id]
            workers.append(PythonProcess(arguments, env=environ, cwd=tmp_path, stdout=log, stderr=log))
            node.callback(workers[-1].kill)
        return [node.api.task(task)["state"] for task in tasks]

    eventually(lambda: set(states()) <= {"SUCCEEDED", "FAILED"}, 100, describe=log.read_text)

    assert states() == ["FAILED", "SUCCEEDED", "SUCCEEDED"]
    assert node.api.task(tasks[0])["error"]["code"] == "WORKER_LOST"


@pytest.mark.smoke
def test_a_last_attempt_goes_to_an_idle_worker_instead_of_waiting_for_a_long_one(node: Node) -> None:
    killed = node.worker()
    tasks = {task_id(killed.run(retry=SAFE | {"max_attempts": 2})) for _ in range(2)}
    killed.close()
    expire_leases(node.running.site.database_url, node.queue_id)
    busy = node.worker(start_on_offer=True)
    long = busy.expect("offer")
    (other,) = tasks - {task_id(long)}
    idle = node.worker(start_on_offer=True)

    eventually(lambda: busy.status("renew", long) == "RENEWED" and node.api.task(other)["attempts"] == 2, 30)

    assert task_id(idle.expect("offer")) == other
