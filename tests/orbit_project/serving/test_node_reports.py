"""What a running node tells operators and workers about itself."""

import signal
from contextlib import closing

import pytest

from orbit_sdk import Credentials, Worker, WorkerRefused
from tests.support.api import Api
from tests.support.databases import connect
from tests.support.server import ServerProcess, manage
from tests.support.waiting import eventually
from tests.support.worker_sockets import WorkerSocket

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def read_one(database_url, sql):
    with closing(connect(database_url)) as connection:
        cursor = connection.cursor()
        cursor.execute(sql)
        return cursor.fetchone()[0]


def test_a_node_records_its_workers_and_that_they_take_no_tasks_while_it_drains(fresh_site):
    url, token = fresh_site.database_url, fresh_site.aged.token
    with (
        ServerProcess(url) as node,
        closing(Api(node.url, token)) as api,
        WorkerSocket(node.websocket_url, token) as worker,
    ):
        queue_id = api.make_queue()["queue_id"]
        worker.hello([queue_id])
        api.submit(queue_id).expect(201)
        (offer,) = worker.offers(1)
        worker.start(offer)
        eventually(lambda: read_one(url, "SELECT SUM(connections) FROM orbit_node") == 1)

        node.signal(signal.SIGTERM)

        eventually(lambda: read_one(url, "SELECT draining FROM orbit_worker_session"))
        assert worker.finish(offer, result=None)["status"] == "COMMITTED"


@pytest.mark.smoke
def test_a_refused_worker_is_told_which_action_it_lacks(orbit_server, tmp_path):
    path = tmp_path / "client.json"
    tenant = ("--application", "tests", "--namespace", "aged")
    manage(orbit_server.site.database_url, "orbit_credential", "issue", *tenant, "--output", str(path))
    credentials = Credentials.from_file(path, url=orbit_server.url)
    worker = Worker.from_credentials(credentials, queues=["0" * 32])
    worker.handler("echo")(lambda ctx, payload: payload)

    with pytest.raises(WorkerRefused, match="HTTP 403: the credential lacks the action workers:connect"):
        worker.run()
