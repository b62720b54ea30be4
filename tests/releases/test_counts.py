"""Release 1.7.0 ignores the parts of counts. They stay right when it joins current servers, and after a rollback."""

from contextlib import ExitStack, closing

import pytest

from tests.releases.deployment import checkout_of
from tests.support.api import Api
from tests.support.databases import connect
from tests.support.server import ServerProcess
from tests.support.waiting import eventually
from tests.support.worker_sockets import WorkerSocket

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.server_only("SQLite has no parts")]


def test_counts_stay_right_while_an_older_server_comes_and_goes(fresh_site):
    url, token = fresh_site.database_url, fresh_site.aged.token
    first, second, older = (ServerProcess(url) for _ in range(3))
    older.checkout = checkout_of("3a63b9d")

    def value(sql):
        with closing(connect(url)) as connection:
            cursor = connection.cursor()
            cursor.execute(sql)
            return cursor.fetchone()[0]

    def submit_and_count_parts():
        for api in apis:
            api.submit(queue_id).expect(201)
        return value("SELECT COUNT(*) FROM orbit_count_part")

    def assert_rows_have_whole_counts():
        tasks = value("SELECT COUNT(*) FROM orbit_task WHERE finished_at IS NULL")
        assert [value(f"SELECT SUM(unfinished) FROM orbit_{kind}") for kind in ("queue", "application")] == [tasks] * 2

    with first, second, ExitStack() as stack:
        apis = [stack.enter_context(Api(server.url, token)) for server in (first, second)]
        queue_id = apis[0].make_queue()["queue_id"]
        eventually(lambda: submit_and_count_parts() == 2)

        with older, WorkerSocket(older.websocket_url, token) as worker:
            worker.hello([queue_id])
            (offer,) = worker.offers(1)
            worker.start(offer)
            worker.finish(offer, result=None)
            eventually(lambda: submit_and_count_parts() == 0)
            assert_rows_have_whole_counts()

        eventually(lambda: submit_and_count_parts() == 2)
        submit_and_count_parts()

    assert_rows_have_whole_counts()
