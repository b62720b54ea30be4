"""A task that is not safe to repeat is started for an idle worker only if that worker is heard during the claim."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.database_proxy import Loss, When
from tests.support.databases import connect as connect_to_database
from tests.support.fixtures import RunningOrbit
from tests.support.proxies import proxy_to
from tests.support.server import ServerProcess
from tests.support.waiting import eventually
from tests.support.worker_sockets import held
from tests.workers_app.nodes import WITHOUT_MAINTENANCE, Node, task_id

PROBED = {"start_on_offer": True, "probes": True}


def idle_worker(node, **hello):
    worker = node.worker(capacity=1, **(PROBED | hello))
    assert worker.finish(worker.run())["status"] == "COMMITTED"
    worker.receive_for(0.3)
    return worker


def standing(node, task):
    found = node.api.task(task)
    return found["state"], found["attempts"]


@contextlib.contextmanager
def slow_first_read(node):
    with contextlib.closing(connect_to_database(node.running.site.database_url)) as connection:
        cursor = connection.cursor()
        cursor.execute("BEGIN")
        cursor.execute("LOCK TABLE orbit_idempotency_record")
        yield


def submit_and_answer(node, worker, **fields):
    with ThreadPoolExecutor() as threads:
        with slow_first_read(node):
            submitted = threads.submit(node.api.submit, node.queue_id, **fields)
            worker.expect("probe")
            worker.request("heartbeat")
        return submitted.result().data["task"]["task_id"]


HOLDS_A_READ = pytest.mark.postgresql_only("the test holds up a read with PostgreSQL's table lock")


@HOLDS_A_READ
@pytest.mark.parametrize("fields", [{}, {"attempt_timeout_ms": 60_000}, {"unique_key": "once"}], ids=str)
def test_a_worker_that_answers_gets_a_started_task(node, fields):
    worker = idle_worker(node)
    task = submit_and_answer(node, worker, **fields)
    offer = worker.expect("offer")
    assert (task_id(offer), "started" in offer, standing(node, task)) == (task, True, ("RUNNING", 1))
    assert worker.finish(offer)["status"] == "COMMITTED"


@HOLDS_A_READ
def test_a_worker_can_return_a_started_task_that_it_has_not_run(node):
    worker = idle_worker(node)
    task = submit_and_answer(node, worker)
    offer = worker.expect("offer")
    worker.request("drain")
    assert worker.status("release", offer, unstarted=True) == "RELEASED"
    assert standing(node, task) == ("READY", 0)


def test_the_task_of_a_worker_that_does_not_answer_survives_it(node):
    worker = idle_worker(node)
    offer = worker.claim()
    assert [message["type"] for message in worker.inbox] == ["probe"]
    assert ("started" in offer, standing(node, task_id(offer))) == (False, ("RESERVED", 0))
    worker.close()
    eventually(lambda: standing(node, task_id(offer)) == ("READY", 0))


def test_a_worker_that_has_not_asked_gets_no_probe(node):
    worker = idle_worker(node, probes=False)
    assert ("started" in worker.claim(), worker.inbox) == (False, [])


def test_an_idle_server_sends_no_probes(node):
    assert idle_worker(node).receive_for(1.5) == []


@pytest.mark.server_only("SQLite has no row locks")
def test_a_finish_that_has_waited_does_not_show_that_its_worker_is_alive(node):
    worker = idle_worker(node)
    running = worker.run()
    node.submit()
    with node.locking("task", [task_id(running)]):
        worker.send("finish", seq=999, items=[held(running) | {"outcome": "SUCCEEDED"}])
        worker.receive_for(0.5)
    assert "started" not in worker.expect("offer")


@HOLDS_A_READ
def test_a_start_whose_worker_is_gone_at_the_commit_goes_back(node, orbit_site):
    url = orbit_site.database_url
    with (
        proxy_to(url) as proxy,
        ServerProcess(proxy.instead_of(url), arguments=WITHOUT_MAINTENANCE) as server,
        Node(RunningOrbit(orbit_site, server)) as behind_proxy,
    ):
        worker = idle_worker(behind_proxy)
        proxy.lose(Loss(When.AFTER, then=worker.close), saying=b"STARTED")
        task = submit_and_answer(behind_proxy, worker)
        eventually(lambda: standing(node, task) == ("READY", 0))
        events = node.api.get(f"/v1/tasks/{task}/events").expect(200).data["items"]
        assert [event["type"] for event in events][-2:] == ["STARTED", "RETRY_SCHEDULED"]
