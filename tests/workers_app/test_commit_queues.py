"""Commit queues: what many connections report at once, in as few transactions as the server takes."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

from tasks_app.domain.core.claims.claims import ClaimRequest, Offer
from tasks_app.domain.core.dispatch import run_cycle
from tasks_app.limits import RESULT_BYTES_MAX
from tasks_app.rules.attempt_items import Answer, ReleaseItem, Result, StartItem
from tasks_app.runtime.overload import Load, Use
from tasks_app.runtime.threads import BoundedPool
from tasks_app.states import TaskState
from tests.tasks_app import factories
from tests.tasks_app.concurrency import holding
from workers_app.claiming.dispatcher import Dispatcher
from workers_app.claiming.scheduler import ClaimScheduler
from workers_app.connections.commit_queues import CommitQueues

TOGETHER = 72  # 18 MiB of results; the server takes 16 MiB in one packet


def test_the_processor_time_of_reports_is_billed_to_their_application() -> None:
    """Without it the throttle would never slow down the claims of a tenant whose running work overloads the node."""
    load = Load()
    commit_queues = CommitQueues(threads=1, load=load)
    commit_queues.pool.submit(lambda: None, key="reports")
    commit_queues.renewal_pool.submit(lambda: None, key="renews")
    commit_queues.close(wait_seconds=10)
    billed = {caller: use for caller, use, _ in load.processor_times}
    assert billed["reports"] is billed["renews"] is Use.RUNNING_TASKS


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.mariadb_only("the server's limit for one packet")
def test_large_results_that_wait_together_are_committed(tenant: factories.Tenant) -> None:
    """The packet that gathers them is refused; they are then reported in parts."""
    factories.submit_together(tenant, *[{}] * TOGETHER)
    offers = factories.claim(tenant, limit=TOGETHER).offers
    assert {result.answer for result in factories.start_all(tenant, offers)} == {Answer.STARTED}
    result = '"' + "x" * (RESULT_BYTES_MAX - 2) + '"'
    reports = [factories.report_of(offer, result=result) for offer in offers]
    commit_queues = CommitQueues(threads=1)

    async def finish_all() -> list[Sequence[Result]]:
        run = partial(commit_queues.dispatch.run, application_id=tenant.application_id)
        return await asyncio.gather(*(run([report]) for report in reports))

    answers = asyncio.run(finish_all())
    commit_queues.close(wait_seconds=10)
    assert {answer.answer for (answer,) in answers} == {Answer.COMMITTED}


class FullConnection:
    """Holds as much as it can; what ended has been told (`told`) before what is claimed for its slots comes."""

    connection_id = "c"
    starter_for_claims = None
    slots = 1
    reserve = 0
    slow_keys = frozenset()

    def __init__(self) -> None:
        self.told: list[Answer] = []
        self.came: asyncio.Future[tuple[list[Answer], Sequence[Offer]]] = asyncio.get_running_loop().create_future()

    def capacity_after(self, ended: int) -> int:
        return ended

    def unsafe_starts_after(self, ended: int, *, may_probe: bool) -> None:
        return None

    def deliver(self, offers: Sequence[Offer]) -> None:
        self.came.set_result((list(self.told), offers))


def test_the_claim_for_slots_that_get_free_is_part_of_the_transaction_that_frees_them(
    tenant: factories.Tenant,
) -> None:
    _, waiting = factories.submit(tenant), factories.submit(tenant)
    running = factories.run_one(tenant)
    order = factories.order(tenant)

    def of_its_own(order: ClaimRequest) -> Any:
        raise AssertionError("a claim of its own")

    async def finish() -> tuple[list[Answer], Sequence[Offer]]:
        dispatcher = Dispatcher(ClaimScheduler(), pool=BoundedPool("c", threads=1, waiting_max=1), claim=of_its_own)
        commit_queues = CommitQueues(threads=1, combined_claim=dispatcher.combined_claim)
        connection = FullConnection()
        dispatcher.register(connection, order.claimant)
        report = replace(factories.report_of(running), connection_id="c")
        for result in await commit_queues.dispatch.run([report], application_id=tenant.application_id):
            connection.told.append(result.answer)
        claimed = await asyncio.wait_for(connection.came, 10)
        commit_queues.close(wait_seconds=10)
        return claimed

    told, offers = asyncio.run(finish())
    assert (told, [offer.task.task_id for offer in offers]) == ([Answer.COMMITTED], [waiting])
    assert factories.state(waiting) is TaskState.RESERVED


def test_finishes_releases_and_starts_that_arrive_together_share_one_cycle(tenant, monkeypatch) -> None:
    running, released, starting = factories.running(tenant), factories.reserved(tenant), factories.reserved(tenant)
    start = StartItem(factories.held(starting), factories.starter(tenant))
    items = [start, factories.report_of(running), ReleaseItem(factories.held(released))]
    cycle = Mock(wraps=run_cycle)
    monkeypatch.setattr("workers_app.connections.commit_queues.run_cycle", cycle)
    commit_queues = CommitQueues(threads=1)

    async def send_all() -> list[Sequence[Result]]:
        run = partial(commit_queues.dispatch.run, application_id=tenant.application_id)
        return await asyncio.gather(*(run([item]) for item in items))

    answers = [result.answer for (result,) in asyncio.run(send_all())]
    commit_queues.close(wait_seconds=10)
    assert (answers, cycle.call_count) == ([Answer.STARTED, Answer.COMMITTED, Answer.RELEASED], 1)


@pytest.mark.server_only("SQLite has no row locks")
@pytest.mark.parametrize(("blocked", "first"), [("start", Answer.COMMITTED), ("finish", Answer.STARTED)])
def test_a_start_and_a_finish_do_not_wait_for_each_others_locks(tenant, monkeypatch, blocked, first) -> None:
    other = tenant.queue()
    factories.submit(tenant, queue_id=other)
    running, reserved = factories.run_one(tenant, queue_ids=[other]), factories.reserved(tenant)
    factories.change_queue(tenant, start_rate=(5, 60_000))  # so that the start writes its queue's row
    items = [StartItem(factories.held(reserved), factories.starter(tenant)), factories.report_of(running)]
    monkeypatch.setattr("tasks_app.domain.core.dispatch.SHARED_SECONDS_MAX", 0.5)
    commit_queues = CommitQueues(threads=4)

    with asyncio.Runner() as runner:
        loop, run = runner.get_loop(), partial(commit_queues.dispatch.run, application_id=tenant.application_id)
        with holding("orbit_queue", "queue_id = %s", [tenant.queue_id if blocked == "start" else other]):
            sent = [loop.create_task(run([item])) for item in items]
            (done,), waiting = runner.run(asyncio.wait(sent, return_when=asyncio.FIRST_COMPLETED))
        runner.run(asyncio.wait(waiting))

    commit_queues.close(wait_seconds=10)
    assert done.result()[0].answer is first
    assert [one.result()[0].answer for one in sent] == [Answer.STARTED, Answer.COMMITTED]
