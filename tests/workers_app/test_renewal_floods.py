"""A worker that renews without a pause hears its answers later, and loses neither its lease nor its progress."""

import asyncio
import itertools
from types import SimpleNamespace

import pytest

from tasks_app.rules.attempt_items import Answer, RenewItem, Result
from tasks_app.runtime.overload import Load
from tests.tasks_app import factories as f
from workers_app.connections import attempt_messages
from workers_app.connections.attempt_messages import EARLY_RENEWALS_MAX, AttemptMessages
from workers_app.connections.commit_queues import CommitQueues
from workers_app.connections.owned_attempts import OwnedAttempt, OwnedAttempts
from workers_app.database_clock import DatabaseClock


@pytest.mark.parametrize(("is_flooding", "seconds", "events"), [(False, [3, 3], 6), (True, [7.5, 3], 0)])
@pytest.mark.usefixtures("default_leases")
def test_a_tenant_that_floods_the_node_waits_longer_and_its_progress_leaves_no_events(
    tenant: f.Tenant, monkeypatch: pytest.MonkeyPatch, is_flooding: bool, seconds: list[float], events: int
) -> None:
    load = Load(flooding=frozenset({tenant.application_id} if is_flooding else ()))
    task_id, offer = f.submit(tenant), f.run_one(tenant)
    attempt, owned, queues = OwnedAttempt.of(offer.task, is_delivered=True), OwnedAttempts(), CommitQueues(threads=1)
    owned.add(attempt)
    messages = AttemptMessages(owned=owned, queues=queues, clock=DatabaseClock(), principal=tenant.principal,
                               starter=f.starter(tenant), connection_id="c", load=load)  # fmt: skip
    renewal = [RenewItem(f.held(offer), percent=7)]
    delays: list[float] = []
    both_wait = asyncio.Barrier(2)

    async def sleep(seconds: float) -> None:
        delays.append(seconds)
        await both_wait.wait()

    async def renew_all_the_time() -> list[list[Result]]:
        while attempt.early_renewals < EARLY_RENEWALS_MAX:
            await messages.renew(renewal)
        return await asyncio.gather(messages.renew(renewal), messages.renew(renewal))

    monkeypatch.setattr(attempt_messages, "asyncio", SimpleNamespace(Event=asyncio.Event, sleep=sleep))
    answers = asyncio.run(renew_all_the_time())
    queues.close(wait_seconds=10)
    assert delays == seconds
    assert [result.answer for (result,) in answers] == [Answer.RENEWED] * 2
    assert f.attempts_of(task_id)[0].progress_percent == 7
    assert [row.type for row in f.rows_of("orbit_event")].count("PROGRESS") == events


def test_progress_once_a_second_is_not_delayed(tenant: f.Tenant, monkeypatch: pytest.MonkeyPatch) -> None:
    f.submit(tenant)
    offer, clock = f.run_one(tenant), DatabaseClock()
    owned, queues = OwnedAttempts(), CommitQueues(threads=1)
    owned.add(OwnedAttempt.of(offer.task, is_delivered=True))
    messages = AttemptMessages(owned=owned, queues=queues, clock=clock, principal=tenant.principal,
                               starter=f.starter(tenant), connection_id="c", load=Load())  # fmt: skip
    seconds = itertools.count(1_000_000, 1_000_000)
    delays: list[float] = []

    async def sleep(seconds: float) -> None:
        delays.append(seconds)

    async def report_progress() -> None:
        for percent in range(2 * EARLY_RENEWALS_MAX):
            await messages.renew([RenewItem(f.held(offer), percent=percent)])

    monkeypatch.setattr(messages, "clock", SimpleNamespace(now_us=lambda: next(seconds)))
    monkeypatch.setattr(attempt_messages, "asyncio", SimpleNamespace(Event=asyncio.Event, sleep=sleep))
    asyncio.run(report_progress())
    queues.close(wait_seconds=10)
    assert delays == []
