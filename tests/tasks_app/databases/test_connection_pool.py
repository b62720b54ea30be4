"""Threads share a bounded number of real database connections."""

import asyncio
import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.contrib.auth.models import Group
from django.db import DatabaseError, Error, OperationalError, connection, connections, transaction

from tasks_app.databases.pool import (
    LISTENER_KEY,
    OVERLAPS_MAX,
    PoolTimeout,
    borrow_for,
    pooling,
    using_renewal_connection,
)
from tasks_app.databases.transactions import (
    CommitOutcomeUnknown,
    is_database_unavailable,
    reading,
    run_transaction,
    transaction_deadline,
)
from tasks_app.models import Application
from tasks_app.rules.attempt_items import Answer, RenewItem
from tasks_app.runtime.threads import BoundedPool
from tests.support.api import Api
from tests.support.proxies import proxy_to
from tests.support.server import ServerProcess
from tests.support.waiting import eventually
from tests.support.worker_sockets import WorkerSocket
from tests.tasks_app import factories
from workers_app.connections.commit_queues import CommitQueues

SIZE = 6
STARTUP_LOGINS = 2  # of the checks before a node serves


@pytest.fixture
def pool(tenant):
    with pooling(SIZE) as pool:
        yield pool
        # No loan has leaked.
        with taken(pool, *"abcde"):
            renewal = pool.acquire(0, may_use_renewal_connection=True)
            pool.release(renewal, renewal.session)


@contextlib.contextmanager
def taken(pool, *keys):
    loans = []
    try:
        for key in keys:
            borrow_for(key)
            loans.append(pool.acquire(0))
        borrow_for(None)
        yield
    finally:
        borrow_for(None)
        for loan in loans:
            pool.release(loan, loan.session)


def driver_connection():
    with connection.borrowed():
        return connection.connection


def in_thread(work):
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(work).result()


def names():
    return list(Application.objects.values_list("name", flat=True))


def test_many_threads_get_their_own_results_from_few_connections(pool):
    def work(number):
        borrow_for(number)
        with reading() as tx:
            assert tx.queries(("SELECT %s", [number]), ("SELECT %s", [-number])) == [[(number,)], [(-number,)]]
        assert run_transaction(lambda tx: tx.row("SELECT %s", [number])) == (number,)
        assert len(list(Application.objects.iterator())) == 1
        return driver_connection()

    with ThreadPoolExecutor(20) as threads:
        assert len(set(threads.map(work, range(100)))) <= SIZE


def test_the_orm_sizes_its_batches_between_loans(pool):
    application = Application.objects.get()
    application.name = "renamed"

    assert Application.objects.bulk_update([application], ["name"]) == 1
    assert Application.objects.in_bulk([application.pk])[application.pk].name == "renamed"
    Group.objects.bulk_create([Group(name="first"), Group(name="second")])
    assert Group.objects.filter(name__in=["first", "second"]).delete() == (2, {"auth.Group": 2})


def test_a_cursor_with_unread_rows_holds_no_connection(pool):
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1 UNION ALL SELECT 2")

        with taken(pool, *"abcde"):
            assert list(cursor) == [(1,), (2,)]


def test_a_transaction_is_hidden_from_other_threads_and_their_old_cursors(pool):
    before = names()
    with ThreadPoolExecutor(1) as other:
        ended = other.submit(run_transaction, lambda tx: tx).result()

        with transaction.atomic():
            Application.objects.update(name="renamed")
            assert other.submit(ended.rows, "SELECT name FROM orbit_application").result() == [tuple(before)]
            assert names() == ["renamed"]
            transaction.set_rollback(True)

    assert names() == before


def test_a_statement_after_another_threads_transaction_is_committed(pool):
    in_thread(lambda: run_transaction(lambda tx: tx.row("SELECT 1")))

    Application.objects.update(name="renamed")

    pool.close_idle()
    assert names() == ["renamed"]


def test_a_failed_statement_returns_its_connection(pool):
    first = driver_connection()

    with pytest.raises(DatabaseError), reading() as tx:
        tx.row("SELECT * FROM no_such_table")

    assert in_thread(driver_connection) is first


def test_closing_in_a_transaction_rolls_it_back_and_frees_its_place(pool):
    before = names()

    with transaction.atomic():
        Application.objects.update(name="renamed")
        connection.close()
        with pytest.raises(Error):
            Application.objects.update(name="late")

    assert run_transaction(lambda tx: names()) == before


def test_a_thread_that_closes_gets_a_new_connection(pool):
    first = driver_connection()

    connection.close()

    assert driver_connection() is not first


def fail(*args):
    raise OperationalError("injected")


def test_a_connection_whose_commit_failed_is_not_lent_again(pool, monkeypatch):
    first = driver_connection()
    monkeypatch.setattr(connections["default"], "_commit", fail)

    with pytest.raises(CommitOutcomeUnknown):
        run_transaction(lambda tx: tx.row("SELECT 1"))

    assert in_thread(driver_connection) is not first


def test_failures_to_connect_use_up_no_places(pool, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(connections["default"], "get_new_connection", fail)
        for work in [names, lambda: run_transaction(lambda tx: names())] * SIZE:
            with pytest.raises(OperationalError, match="injected"):
                work()

    assert names()


def test_a_full_pool_is_unavailable_except_for_renewals(pool):
    with taken(pool, *"abcde"), transaction_deadline(time.monotonic()):
        with pytest.raises(PoolTimeout, match="ORBIT_DATABASE_CONNECTIONS is 6") as caught:
            names()
        with using_renewal_connection():
            assert run_transaction(lambda tx: names())

    assert is_database_unavailable(caught.value)
    assert pool.waiting == 0


def test_a_tenant_with_slow_statements_leaves_connections_for_others(pool):
    threads, finish = BoundedPool("test", threads=16, waiting_max=0), threading.Event()

    def slow():
        with connection.borrowed():
            return finish.wait(60)

    try:
        flood = [threads.submit(slow, key="busy") for _ in range(8)]
        eventually(lambda: pool.waiting == 5)

        assert threads.submit(names, key="quiet").result()
    finally:
        finish.set()
        threads.close(wait_seconds=60)
    assert all(job.result() for job in flood)


def test_a_lease_is_renewed_while_every_shared_connection_is_taken(pool, tenant):
    item = RenewItem(factories.held(factories.running(tenant)))
    queues = CommitQueues(threads=1)

    with taken(pool, tenant.application_id, *"bcde"):
        (result,) = asyncio.run(queues.renew.run([item], application_id=tenant.application_id))

    queues.close(wait_seconds=60)
    assert result.answer is Answer.RENEWED


@pytest.mark.processes
@pytest.mark.server_only("a file has no connections to count")
def test_a_busy_node_opens_no_more_connections_than_its_limit(fresh_site):
    url, token = fresh_site.database_url, fresh_site.aged.token
    with (
        proxy_to(url) as proxy,
        ServerProcess(proxy.instead_of(url), ORBIT_DATABASE_CONNECTIONS="3") as node,
        Api(node.url, token) as api,
        ThreadPoolExecutor(8) as threads,
    ):
        queue_id = api.make_queue()["queue_id"]

        list(threads.map(lambda _: api.submit(queue_id).data, range(16)))
        with WorkerSocket(node.websocket_url, token) as worker:
            worker.hello([queue_id])
            for _ in range(16):
                offer = worker.expect("offer")
                worker.start(offer)
                worker.finish(offer)

        assert [task["state"] for task in api.get("/v1/tasks").data["items"]] == ["SUCCEEDED"] * 16
        assert proxy.logins.total() <= 3 + STARTUP_LOGINS


@pytest.mark.server_only("a file has no connections to lose")
def test_a_retry_does_not_take_another_dead_connection(proxy, pool):
    everyone = threading.Barrier(4)

    def connect(key):
        borrow_for(key)
        with connection.borrowed():
            everyone.wait(60)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(connect, range(4)))
    proxy.cut()

    assert run_transaction(lambda tx: names())


def test_the_statements_of_a_transaction_share_a_cursor(pool, monkeypatch):
    def run(tx):
        with monkeypatch.context() as patch:
            patch.setattr(tx.connection, "create_cursor", fail)
            return [tx.row("SELECT %s", [number]) for number in range(2)]

    assert run_transaction(run) == [(0,), (1,)]


def test_closing_in_run_transaction_frees_its_place(pool):
    def run(tx):
        tx.row("SELECT 1")
        connection.close()
        raise LookupError

    with pytest.raises(LookupError):
        run_transaction(run)

    assert len(names()) == 1


def two_connections():
    with connection.borrowed():
        return {connection.connection, in_thread(driver_connection)}


def turn_after_this_thread(pool):
    """The connections of this thread and of another one that has had to wait for it."""
    with ThreadPoolExecutor(1) as other:
        with connection.borrowed():
            own, next_one = connection.connection, other.submit(driver_connection)
            eventually(lambda: pool.waiting)
        return {own, next_one.result()}


def test_a_quiet_pool_keeps_one_connection_but_opens_another_beside_a_slow_statement(pool):
    before = two_connections()

    pool.shrink()
    grown = two_connections()
    pool.shrink()

    assert (len(grown), len(grown & before)) == (2, 1)
    assert two_connections() == grown


def test_threads_take_turns_in_a_shrunken_pool_until_they_often_coincide(pool, monkeypatch):
    monkeypatch.setattr("tasks_app.databases.pool.TURN_SECONDS_MAX", 3600)
    first = driver_connection()
    pool.shrink()

    for _ in range(OVERLAPS_MAX):
        assert turn_after_this_thread(pool) == {first}

    grown = two_connections()
    pool.shrink()
    assert len(grown) == 2
    assert two_connections() == grown


def test_the_listener_does_not_count_as_the_one_connection_of_a_shrunken_pool(pool):
    with taken(pool, LISTENER_KEY):
        first = driver_connection()
        pool.shrink()

        assert driver_connection() is first
