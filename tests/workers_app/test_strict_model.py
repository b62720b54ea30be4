"""STRICT dispatch against a simple reference model: the pure decisions alone, and the real functions on the database.

In the suite the runs are the same every time; `ORBIT_TEST_LONG=1` makes longer ones with seeds of their own.
"""

import dataclasses
import os
from collections.abc import Sequence
from typing import Any

import pytest
from django.conf import settings as django_settings
from hypothesis import HealthCheck, settings
from hypothesis.stateful import run_state_machine_as_test

from tasks_app.contract.retries import RetryPolicy
from tasks_app.contract.rulings import Report
from tasks_app.databases.transactions import reading
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.core.claims import claims, yields
from tasks_app.domain.core.claims.values import Offer
from tasks_app.domain.tenants import queues
from tasks_app.rules.attempt_items import Answer
from tasks_app.states import Lane, TaskState
from tests.support.fixtures import empty_tables
from tests.support.workers.strict_model import PureMachine
from tests.tasks_app import books
from tests.tasks_app import factories as f
from tests.workers_app.strict_model import (
    HANDLERS,
    MAX_STARTS,
    MAX_YIELDS,
    MIN_DELTA,
    ModelSession,
    ModelTask,
    StrictMachine,
)
from workers_app.claiming.tier_shares import Allocation, Credits
from workers_app.yields import urgent_limit

LONG = "ORBIT_TEST_LONG" in os.environ
RETRY = RetryPolicy.safe(max_attempts=MAX_STARTS, initial_backoff_ms=0, max_backoff_ms=0)


def profile(*, examples: int, steps: int, long_examples: int) -> settings:
    return settings(
        max_examples=long_examples if LONG else examples,
        stateful_step_count=steps,
        derandomize=not LONG,
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow, HealthCheck.filter_too_much],
    )


# -- The pure decisions


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_pure_decisions_agree_with_the_model() -> None:
    run_state_machine_as_test(PureMachine, settings=profile(examples=400, steps=50, long_examples=5000))


# -- The real functions

STATES = {
    TaskState.READY: "waiting",
    TaskState.RESERVED: "reserved",
    TaskState.RUNNING: "running",
    TaskState.SUCCEEDED: "over",
    TaskState.CANCELED: "over",
}


def columns(names: str) -> list[tuple[Any, ...]]:
    with reading() as tx:
        return tx.rows(f"SELECT {names} FROM orbit_task")


class DatabaseDriver:
    """Accept, claim, start, finish, yield as a node calls them, each committed."""

    def __init__(self, weights: Sequence[int]) -> None:
        self.offers: dict[str, Offer] = {}
        self.credits: Credits = {}
        empty_tables()
        self.tenant = f.make_tenant(policy="STRICT", queue={"weight": weights[0]})
        self.queue_ids = [self.tenant.queue_id, *(self.tenant.queue(weight=weight) for weight in weights[1:])]
        for handler in HANDLERS:  # so that they have references
            f.cancel(self.tenant, f.submit(self.tenant, handler=handler))

    def submit(self, queue: int, handler: str, priority: int) -> str:
        return f.submit(self.tenant, queue_id=self.queue_ids[queue], handler=handler, priority=priority, retry=RETRY)

    def places(self) -> dict[str, tuple[int, str]]:
        return {task_id: (at, task_id) for task_id, at in columns("task_id, available_at")}

    def _order(self, session: ModelSession, **more: Any) -> Any:
        return f.order(
            self.tenant,
            queue_ids=[self.queue_ids[queue] for queue in sorted(session.queues)],
            handlers=sorted(session.handlers),
            session_id=f"{session.number:032x}",
            **more,
        )

    def claim(self, session: ModelSession, limit: int, urgent_limit: int | None) -> list[str]:
        allocation = Allocation(self.credits, self.tenant.namespace_id)
        order = self._order(session, limit=limit, urgent_limit=urgent_limit, allocate=allocation)
        outcome = claims.claim(order)
        allocation.keep()
        self.offers.update({offer.task.task_id: offer for offer in outcome.offers})
        return [offer.task.task_id for offer in outcome.offers]

    def start(self, task_id: str) -> None:
        assert f.start(self.tenant, self.offers[task_id]).answer is Answer.STARTED

    def refuses_to_start(self, task_id: str) -> bool:
        return f.start(self.tenant, self.offers[task_id]).answer is not Answer.STARTED

    def finish(self, task_id: str, *, succeeded: bool) -> None:
        f.finish(self.offers[task_id], Report.SUCCEEDED if succeeded else Report.FAILED)
        if not succeeded and f.state(task_id) is TaskState.SCHEDULED:
            f.due(task_id, seconds_ago=0)
            f.sweep()

    def release(self, task_id: str) -> None:
        f.release(self.offers[task_id])

    def cancel(self, task_id: str) -> None:
        f.cancel(self.tenant, task_id)

    def give_way(self, session: ModelSession, believed: Sequence[ModelTask], free_urgent: int | None) -> list[str]:
        held = [f.held(self.offers[task.task_id]) for task in believed]
        order = self._order(
            session, limit=len(held), urgent_limit=urgent_limit(free_urgent, [task.priority for task in believed])
        )
        return [one.task_id for one in yields.yield_reservations(order, held, free_urgent_slots=free_urgent)]

    def end_delay(self, task_id: str) -> None:
        f.set_columns(task_id, visible_at=f.now())
        f.sweep()

    def pause(self, queue: int, *, paused: bool) -> None:
        if paused:
            f.pause(self.tenant, self.queue_ids[queue])
        else:
            queues.resume(self.tenant.principal, self.queue_ids[queue], actor=SYSTEM)

    def assert_like(self, tasks: Sequence[ModelTask]) -> None:
        rows = {
            key: row for key, *row in columns("task_id, state, lane, yields, yieldable, attempts, losses, priority")
        }
        for task in tasks:
            state, lane, *counts = rows[task.task_id]
            assert (STATES[state], lane == Lane.YIELDED) == (task.state, task.delayed)
            assert counts == [task.yields, task.yieldable, task.starts, 0, task.priority]


class DatabaseMachine(StrictMachine):
    new_driver = DatabaseDriver

    def teardown(self) -> None:
        books.assert_balanced()


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_rows_agree_with_the_model(database: None, monkeypatch: pytest.MonkeyPatch) -> None:
    orbit = dataclasses.replace(
        django_settings.ORBIT, max_yields=MAX_YIELDS, yield_min_delta=MIN_DELTA, yield_delay_ms=600_000
    )
    monkeypatch.setattr(django_settings, "ORBIT", orbit)
    run_state_machine_as_test(DatabaseMachine, settings=profile(examples=40, steps=40, long_examples=400))
