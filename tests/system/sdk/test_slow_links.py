"""Renewals pass bulk data in both directions. The data takes longer than a lease to cross the link."""

import threading
from contextlib import ExitStack
from dataclasses import replace

import pytest

from orbit_sdk import OrbitClient, RetryPolicy, SubmitTask, TaskState, Worker
from tests.support.link import SlowLink
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

# Time passes five times as fast as with the default lease and 4 Mbit/s.
SPEED = 5
TASKS = 100
BULK = "x" * 200_000


class Site:
    """A node, a client beside it, and a worker behind the slow link."""

    def __init__(self, node, stack):
        self.client = stack.enter_context(OrbitClient.from_credentials_file(node.aged.path, url=node.url))
        self.client.create_queue("bulk")
        link = stack.enter_context(SlowLink(node.server.port, 500_000 * SPEED))
        credentials = replace(self.client.credentials, url=link.url)
        self.worker = Worker.from_credentials(credentials, queues=["bulk"], concurrency=TASKS + 1)
        self.may_end = threading.Event()
        self.worker.handler("long")(self._long)
        self._stack = stack

    def _long(self, ctx, payload):
        eventually(self.may_end.is_set, 120)
        return ctx.cancelled

    def submit(self, payload=None, **options):
        task = SubmitTask("bulk", "bulk", payload, **options)
        return [self.client.submit_task(f"bulk-{number}", task).task_id for number in range(TASKS)]

    def outcomes(self, task_ids):
        """Run the tasks beside a long one, which must keep its lease."""
        long_id = self.client.submit_task("long", SubmitTask("bulk", "long", None, priority=9)).task_id
        with self.worker:
            try:
                eventually(lambda: self.count(TaskState.SUCCEEDED, TaskState.UNKNOWN, TaskState.FAILED) >= TASKS, 120)
            finally:
                self.may_end.set()
            long_task = self.client.wait_task(long_id, timeout=60)
        tasks = [self.client.get_task(task_id) for task_id in task_ids]
        assert [task.state for task in tasks if task.state is not TaskState.SUCCEEDED] == []
        assert (long_task.state, long_task.result) == (TaskState.SUCCEEDED, False)
        return [task.result for task in tasks]

    def count(self, *states):
        return sum(task.state in states for task in self.client.list_tasks(queue="bulk", page_size=200))


@pytest.fixture
def site(start_orbit_server):
    node = start_orbit_server(ORBIT_LEASE_MS=str(30_000 // SPEED), ORBIT_RESERVATION_MS=str(10_000 // SPEED))
    with ExitStack() as stack:
        yield Site(node, stack)


def test_large_results(site):
    site.worker.handler("bulk")(lambda ctx, payload: BULK)

    assert site.outcomes(site.submit()) == [BULK] * TASKS


def test_large_steps(site):
    site.worker.handler("bulk", steps=True)(lambda ctx, payload: len(ctx.step("read", lambda: BULK)))

    assert site.outcomes(site.submit()) == [len(BULK)] * TASKS


def test_large_steps_of_resumed_tasks(site):
    @site.worker.handler("bulk", steps=True)
    def resumed(ctx, payload):
        text = ctx.step("read", lambda: BULK)
        ctx.sleep("pause", 1.5)
        return len(text)

    assert site.outcomes(site.submit()) == [len(BULK)] * TASKS


def test_large_logs(site):
    @site.worker.handler("bulk")
    def chatty(ctx, payload):
        for _ in range(12):
            ctx.log.info("\\" * 15_000)  # JSON doubles it.
            ctx.wait_cancelled(0.25)
        return 1

    assert site.outcomes(site.submit()) == [1] * TASKS


@pytest.mark.parametrize("retry", [None, RetryPolicy.safe(1)], ids=["reserved", "started"])
def test_large_offers(site, retry):
    site.worker.handler("bulk")(lambda ctx, payload: [ctx.attempt, len(payload)])

    assert site.outcomes(site.submit(BULK, retry=retry)) == [[1, len(BULK)]] * TASKS
