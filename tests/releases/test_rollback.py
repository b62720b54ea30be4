"""Tasks with fairness keys survive a rollback to a release without them, and the next upgrade."""

from contextlib import closing

import pytest

from tests.releases.deployment import checkout_of, not_on_postgresql
from tests.support.api import Api
from tests.support.databases import connect
from tests.support.fixtures import Site
from tests.support.server import ServerProcess, manage
from tests.support.waiting import eventually
from tests.support.worker_sockets import WorkerSocket

pytestmark = [
    pytest.mark.processes,
    pytest.mark.slow,
    not_on_postgresql,
    pytest.mark.old_release,
    pytest.mark.each_engine,
]

RELEASE_WITHOUT_KEYS = "5c42f5a"
HOUR_MS = 3_600_000


def run_tasks(node: ServerProcess, token: str, queue_id: str, handler: str, count: int) -> set[str]:
    """Runs that many tasks of a handler, one at a time, and returns their ids."""
    ran = set()
    with WorkerSocket(node.websocket_url, token) as worker:
        worker.hello([queue_id], handlers=[(handler, "v1")])
        for _ in range(count):
            (offer,) = worker.offers(1, timeout=120)
            worker.start(offer)
            assert worker.finish(offer, result=None)["status"] == "COMMITTED"
            ran.add(offer["task"]["task_id"])
    return ran


def test_keyed_tasks_run_after_a_rollback_and_after_the_next_upgrade(fresh_site: Site) -> None:
    url, token = fresh_site.database_url, fresh_site.aged.token
    current = ServerProcess(url)
    released = ServerProcess(url, port=current.port)
    released.checkout = checkout_of(RELEASE_WITHOUT_KEYS)
    api = Api(current.url, token)

    def submit(**fields: object) -> str:
        return str(api.submit(queue_id, **fields).expect(201).data["receipt"]["task_id"])

    with current:
        queue_id = api.make_queue(key_max_running=1)["queue_id"]
        ready = {submit(fairness_key=key) for key in ("a", "a", "b")}
        replaced, last = (submit(fairness_key="b", debounce={"key": "d", "wait_ms": HOUR_MS}) for _ in range(2))
        left = submit(fairness_key="c", handler="later", delay_ms=HOUR_MS)
    with closing(connect(url)) as connection:  # the hour passes while no current node runs
        connection.cursor().execute("UPDATE orbit_task SET available_at = created_at WHERE state = 'SCHEDULED'")

    with released:
        assert run_tasks(released, token, queue_id, "echo", 4) == {*ready, last}
        assert api.task(replaced)["state"] == "CANCELED"
        eventually(lambda: api.task(left)["state"] == "READY")

    with current:
        assert run_tasks(current, token, queue_id, "later", 1) == {left}
        new = submit(fairness_key="a")
        assert run_tasks(current, token, queue_id, "echo", 1) == {new}
    api.close()
    manage(url, "orbit_check")
