"""`orbit_serve --processes`: several processes behind one port are killed, hang, and lose their supervisor."""

import os
import signal
import socket
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import ProcessCollector
from prometheus_client.parser import text_string_to_metric_families

from orbit_project.serving.processes.supervisor import restart_backoff
from orbit_sdk import Context, OrbitClient, SubmitTask, TaskState, Worker
from tests.lifecycle_app.processes import Outside
from tests.orbit_project.serving.conftest import RawConnection, head
from tests.support.api import Api
from tests.support.fixtures import RunningOrbit, make_site
from tests.support.metrics_token import METRICS_TOKEN
from tests.support.server import READY_SECONDS_MAX, ServerProcess, free_port
from tests.support.waiting import eventually
from tests.support.worker_sockets import WorkerSocket
from tools.lifecycle_fakes.storage_node import FakeStorageNode

pytestmark = pytest.mark.slow

Start = Callable[..., RunningOrbit]
TWO = ("--processes", "2")
IMPATIENT = """
import manage
from orbit_project.serving.processes import supervisor
supervisor.CHECK_SECONDS, supervisor.SILENT_SECONDS_MAX = 0.5, 7
manage.main()
"""
TASKS = 120
STORAGE_NODES = 16  # that the system gives them all to one process happens once in 32,768 times


def metric(orbit: RunningOrbit, name: str) -> float:
    """The sum of one series, as whichever process answers shows it."""
    with closing(RawConnection(orbit.server.port)) as connection:
        text = connection.send(head("GET /metrics", token=METRICS_TOKEN)).read_reply().body.decode()
    samples = (sample for family in text_string_to_metric_families(text) for sample in family.samples)
    return sum(sample.value for sample in samples if sample.name == name)


def until_ready(orbit: RunningOrbit, count: int) -> None:
    """Until so many processes have been ready since the node began."""
    eventually(lambda: orbit.server.log.read_text().count("orbit node ") == count, READY_SECONDS_MAX)


def kill(pid: int) -> None:
    """Returns once the supervisor has reaped it: a request on a connection that is just dying would get no answer."""
    os.kill(pid, signal.SIGKILL)
    eventually(lambda: not Path(f"/proc/{pid}").exists())


def has_ended(pid: int) -> bool:
    """True also for one that nobody has buried: its new parent may be slow to."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except FileNotFoundError:
        return True


@pytest.fixture(scope="module")
def storage_port() -> int:
    return free_port()


@pytest.fixture(scope="module")
def orbit(storage_port: int) -> Iterator[RunningOrbit]:
    """A node of two processes, for tests that leave it with two."""
    settings = {"ORBIT_NODE_ID": "site", "ORBIT_NODE_ADDR": f"127.0.0.1:{storage_port}"}
    with make_site() as site, ServerProcess(site.database_url, arguments=TWO, **settings) as server:
        until_ready(running := RunningOrbit(site, server), 2)
        yield running


@pytest.mark.each_engine
def test_nothing_is_lost_while_processes_are_killed_under_load(start_orbit_server: Start) -> None:
    orbit = start_orbit_server(arguments=TWO, ORBIT_NODE_ID="site")
    until_ready(orbit, 2)
    first = orbit.server.children()
    sockets = [WorkerSocket(orbit.websocket_url, orbit.aged.token) for _ in range(6)]
    with Api(orbit.url, orbit.aged.token) as api:
        queue_id = str(api.make_queue()["queue_id"])
    node_ids = sorted(one.hello([queue_id], handlers=[("x", "1")])["node_id"] for one in sockets)
    assert node_ids == ["site/1"] * 3 + ["site/2"] * 3
    assert metric(orbit, "orbit_worker_connections") == 6
    for one in sockets:
        one.close()

    ran: Counter[int] = Counter()
    with OrbitClient.from_credentials_file(orbit.aged.path, url=orbit.url) as client:
        worker = Worker.from_credentials(client.credentials, queues=[queue_id], concurrency=4)

        @worker.handler("count")
        def count(ctx: Context, payload: Any) -> None:
            ran[payload] += 1

        with worker:
            accepted = []
            for number in range(TASKS):
                if number in (TASKS // 3, 2 * TASKS // 3):
                    until_ready(orbit, 4 - len(first))  # also the one that took the place of the first
                    before = metric(orbit, "orbit_tasks_accepted_total")
                    cpu_before = metric(orbit, "process_cpu_seconds_total")
                    kill(first.pop())
                    assert metric(orbit, "orbit_tasks_accepted_total") >= before >= number - 1
                    assert metric(orbit, "process_cpu_seconds_total") >= cpu_before > 0
                task = SubmitTask(queue=queue_id, handler="count", payload=number)
                accepted.append(client.submit_task(f"load-{number}", task).task_id)
            for task_id in accepted:
                assert client.wait_task(task_id, timeout=60).state == TaskState.SUCCEEDED
    assert ran == dict.fromkeys(range(TASKS), 1)
    until_ready(orbit, 4)
    ended = [event for event in orbit.server.log_events() if event["event"] == "a node process exited"]
    assert sorted((event["process"], event["status"]) for event in ended) == [(1, -9), (2, -9)]
    assert orbit.server.stop() == 0


@pytest.mark.processes
def test_the_figures_of_the_processes_are_added_up(orbit: RunningOrbit) -> None:
    of_each = defaultdict(list)
    for pid in orbit.server.children():
        for figure in ProcessCollector(pid=partial(str, pid), registry=None).collect():
            of_each[figure.name].append(figure.samples[0].value)
    eventually(lambda: metric(orbit, "process_max_fds") == sum(of_each["process_max_fds"]))
    assert metric(orbit, "process_start_time_seconds") == pytest.approx(min(of_each["process_start_time_seconds"]))
    assert metric(orbit, "process_resident_memory_bytes") > 1.5 * min(of_each["process_resident_memory_bytes"])


@pytest.mark.processes
def test_storage_nodes_over_tcp_reach_every_process(orbit: RunningOrbit, storage_port: int) -> None:
    nodes = [FakeStorageNode(name=f"node-{n}", token=orbit.aged.token, port=storage_port) for n in range(STORAGE_NODES)]

    def holders() -> set[str]:
        """Who serves the nodes, once all have connected anew and were answered."""
        for node in nodes:
            node.disconnect()
            heard = len(node.events)
            node.connect()
            node.wait_for(lambda event: event["event"] == "hello", seconds=60, after=heard)
            report_id = node.report({"gid": 1, "status": 1})
            node.wait_for(lambda event: event["event"] == "ack" and event["reportId"] == report_id, seconds=60)  # noqa: B023
        rows = Outside(orbit.site.database_url).rows("SELECT orbit_node_id FROM orbit_storage_node")
        assert len(rows) == STORAGE_NODES
        return {row[0] for row in rows}

    assert holders() == {"site/1", "site/2"}
    kill(orbit.server.children()[0])
    until_ready(orbit, 3)  # also the one that took the place of the first
    assert holders() == {"site/1", "site/2"}


def test_processes_drain_together_when_the_node_is_stopped(start_orbit_server: Start) -> None:
    orbit = start_orbit_server(arguments=TWO)
    until_ready(orbit, 2)
    with Api(orbit.url, orbit.aged.token) as api:
        queue_id = str(api.make_queue()["queue_id"])
        workers = [WorkerSocket(orbit.websocket_url, orbit.aged.token) for _ in range(2)]
        for worker in workers:
            worker.hello([queue_id])
            api.submit(queue_id).expect(201)
        offers = [worker.expect("offer") for worker in workers]
        for worker, offer in zip(workers, offers, strict=True):
            worker.start(offer)
        orbit.server.signal(signal.SIGTERM)
        for worker in workers:
            worker.expect("drain")
        # Both workers may be connected to one process, and the other may not have received the signal yet.
        eventually(lambda: [event["event"] for event in orbit.server.log_events()].count("drain begins") == 2, 60)
        eventually(lambda: orbit.server.readiness() == 503, 10)  # A process that exits can drop the connection.
        for worker, offer in zip(workers, offers, strict=True):
            assert worker.finish(offer)["status"] == "COMMITTED"
        assert orbit.server.process.wait(60) == 0  # A second SIGTERM would kill a supervisor that is already exiting.


def test_a_process_that_hangs_is_replaced_and_all_leave_when_the_supervisor_dies(start_orbit_server: Start) -> None:
    orbit = start_orbit_server(program=("-c", IMPATIENT), arguments=TWO)
    until_ready(orbit, 2)
    stuck = orbit.server.children()[0]
    os.kill(stuck, signal.SIGSTOP)
    until_ready(orbit, 3)
    assert has_ended(stuck)

    children = orbit.server.children()
    assert len(children) == 2
    orbit.server.kill()
    eventually(lambda: all(has_ended(pid) for pid in children), 60)
    assert [event["event"] for event in orbit.server.log_events()].count("drain ended") == 2


def test_a_node_whose_processes_cannot_start_ends_with_an_error(start_orbit_server: Start) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        orbit = start_orbit_server(wait=False, arguments=TWO, ORBIT_NODE_ADDR=address)
        assert orbit.server.process is not None
        assert orbit.server.process.wait(60) == 1
    assert "failed to start" in orbit.server.log_tail()


def test_a_process_that_ends_again_and_again_is_started_ever_later() -> None:
    backoff = restart_backoff()
    assert [backoff.delay_after(3) for _ in range(7)] == [1, 2, 4, 8, 16, 30, 30]
    assert [backoff.delay_after(3600), backoff.delay_after(3)] == [0, 1]
