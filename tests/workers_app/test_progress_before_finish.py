"""A finish does not overtake the progress that its attempt reported just before."""

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest

from tasks_app.contract.rulings import Report
from tasks_app.rules.attempt_items import Answer, FinishItem, RenewItem, Result
from tasks_app.runtime.overload import Load
from tasks_app.states import TaskState
from tests.tasks_app import factories as f
from workers_app.connections.attempt_messages import AttemptMessages
from workers_app.connections.commit_queues import CommitQueues
from workers_app.connections.owned_attempts import OwnedAttempt, OwnedAttempts
from workers_app.database_clock import DatabaseClock


def test_a_finish_that_arrives_before_the_progress_is_committed_keeps_the_progress(
    tenant: f.Tenant, monkeypatch: pytest.MonkeyPatch
) -> None:
    task_id, offer = f.submit(tenant), f.run_one(tenant)
    owned, queues = OwnedAttempts(), CommitQueues(threads=1)
    owned.add(OwnedAttempt.of(offer.task, is_delivered=True))
    messages = AttemptMessages(owned=owned, queues=queues, clock=DatabaseClock(), principal=tenant.principal,
                               starter=f.starter(tenant), connection_id="c", load=Load())  # fmt: skip
    commit_renewal, commit_finish = queues.renew.run, queues.dispatch.run
    finish_arrived = asyncio.Event()
    finish_committing = asyncio.Lock()

    async def slow_renewal(items: Sequence[RenewItem], **options: Any) -> Sequence[Result]:
        """Commits as late as possible: if the finish has reached its queue, only after that has committed."""
        await finish_arrived.wait()
        async with finish_committing:
            return await commit_renewal(items, **options)

    async def observed_finish(items: Sequence[FinishItem], **options: Any) -> Sequence[Result]:
        async with finish_committing:
            return await commit_finish(items, **options)

    async def finish() -> list[Result]:
        finish_arrived.set()  # The renewal continues only when the finish first waits for something.
        return await messages.finish([FinishItem(f.held(offer), Report.SUCCEEDED)])

    async def report_progress_and_finish() -> tuple[list[Result], list[Result]]:
        progress = messages.renew([RenewItem(f.held(offer), percent=40)])
        return await asyncio.wait_for(asyncio.gather(progress, finish()), timeout=60)

    monkeypatch.setattr(queues.renew, "run", slow_renewal)
    monkeypatch.setattr(queues.dispatch, "run", observed_finish)
    try:
        (renewed,), (finished,) = asyncio.run(report_progress_and_finish())
    finally:
        queues.close(wait_seconds=10)

    assert f.attempts_of(task_id)[0].progress_percent == 40
    assert (renewed.answer, finished.state) == (Answer.RENEWED, TaskState.SUCCEEDED)
