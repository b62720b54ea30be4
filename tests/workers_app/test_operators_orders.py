"""Running nodes follow what an operator has stored from another process: a pause, and a bulk operation."""

from collections.abc import Callable

import pytest

from tests.support.fixtures import RunningOrbit
from tests.support.programs import program_source
from tests.support.server import manage
from tests.support.waiting import eventually
from tests.workers_app.nodes import Node, task_id

pytestmark = pytest.mark.slow

PRELUDE = program_source(__file__, "operators_orders_prelude")
CANCEL_ALL = """
User.objects.create_superuser("ana")
seen = dict(Task.objects.values_list("pk", "revision"))
bulk.confirm(rights.current_operator("ana"), BulkVerb.CANCEL, seen, key="k", reason="r")
"""


def elsewhere(running: RunningOrbit, code: str) -> None:
    manage(running.site.database_url, "shell", "--command", PRELUDE + code)


def test_a_node_follows_a_pause_and_its_end(start_orbit_server: Callable[..., RunningOrbit]):
    running = start_orbit_server(ORBIT_RESERVATION_MS="60000", ORBIT_LEASE_MS="120000")
    with Node(running) as node:
        worker = node.worker()
        offer = worker.claim()

        elsewhere(running, "handlers.pause(principal, handler.handler, reason='a bug', actor=SYSTEM)")
        assert worker.start(offer)[0]["code"] == "LIMITED"
        assert node.task(offer)["waiting"]["reason"] == "HANDLER_PAUSED"

        elsewhere(running, "handlers.resume(principal, handler.handler, actor=SYSTEM)")
        again = worker.expect("offer")
        assert (task_id(again), again["fencing_token"]) == (task_id(offer), "2")


def test_a_node_that_starts_runs_the_waiting_bulk_operations(start_orbit_server: Callable[..., RunningOrbit]):
    first = start_orbit_server()
    with Node(first) as node:
        task_ids = node.submit_many(3)
    first.server.kill()
    elsewhere(first, CANCEL_ALL)

    with Node(start_orbit_server()) as node:
        eventually(lambda: all(node.api.task(one)["state"] == "CANCELED" for one in task_ids))
