"""Why a task waits: each reason with its detail, and the first gate that holds wins."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from tasks_app.domain.queries import wait_reasons
from tasks_app.domain.queries.wait_reasons import AHEAD_MAX, Reason, Waiting, Worker, explain
from tasks_app.domain.tenants.applications import set_namespace_limits
from tasks_app.states import Lane
from tests.support.in_turn import in_turn
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant

SESSION = "5" * 32
Workers = Callable[..., None]

SET_LIMITS = {"application": f.set_quotas, "queue": f.change_queue}


@pytest.fixture
def workers(monkeypatch: pytest.MonkeyPatch) -> Workers:
    """Says which workers are connected, whatever namespace is asked for."""

    def connect(*connected: Worker) -> None:
        monkeypatch.setattr(wait_reasons, "_workers_of", lambda namespace_id: connected)

    connect()
    return connect


def worker(tenant: Tenant, **changes: Any) -> Worker:
    """One that can do the factory's tasks, with ten free slots."""
    able = Worker(tenant.session_id, frozenset({tenant.queue_id}), frozenset({("h", "1")}), True, capacity=10)
    return replace(able, **changes)


def test_a_task_that_is_not_due_waits_for_its_time(tenant: Tenant, workers: Workers):
    task_id = f.submit(tenant, delay_ms=60_000)
    assert explain(task_id) == Waiting(Reason.NOT_DUE, {"available_at": f.row(task_id).available_at})


def test_a_yielded_task_waits_out_its_delay(strict_tenant: Tenant, workers: Workers):
    task_id = f.submit(strict_tenant)
    later = f.now() + 60 * f.SECOND
    f.set_columns(task_id, lane=Lane.YIELDED.value, visible_at=later, yields=3)
    assert explain(task_id) == Waiting(Reason.YIELD_DELAY, {"visible_at": later, "yields": 3})


@pytest.mark.smoke
def test_a_task_of_a_paused_queue_says_why_it_was_paused(tenant: Tenant, workers: Workers):
    workers(worker(tenant))
    task_id = f.submit(tenant)
    f.queues.pause(tenant.principal, tenant.queue_id, reason="no paper", actor=f.SYSTEM)
    assert explain(task_id) == Waiting(Reason.QUEUE_PAUSED, {"pause_reason": "no paper"})


@in_turn(
    "changes",
    [
        {"queue_ids": frozenset({"0" * 32})},
        {"handlers": frozenset({("h", "2")})},
        {"handlers": frozenset({("H", "1")})},
        {"handlers": frozenset()},
    ],
)
def test_a_task_that_no_connected_worker_can_do_says_so(changes: dict[str, Any], tenant: Tenant, workers: Workers):
    task_id = f.submit(tenant)
    workers(worker(tenant, **changes))
    assert explain(task_id) == Waiting(Reason.NO_COMPATIBLE_WORKER, {"handler": "h", "handler_version": "1"})


def test_a_worker_without_resource_keys_cannot_do_a_task_with_one(tenant: Tenant, workers: Workers):
    plain, keyed = f.submit(tenant), f.submit(tenant, resource_key="k")
    workers(worker(tenant, resource_keys=False))
    assert explain(plain).reason is Reason.BEHIND_OTHERS
    assert explain(keyed).detail["resource_key"] == "k"


@pytest.mark.parametrize("scope", ["application", "queue"])
def test_a_running_limit_that_is_used_up_says_how_many_run(scope: str, tenant: Tenant, workers: Workers):
    workers(worker(tenant))
    f.running(tenant)
    task_id = f.submit(tenant)
    SET_LIMITS[scope](tenant, max_running=1)
    reason = Reason.APPLICATION_LIMIT if scope == "application" else Reason.QUEUE_LIMIT
    assert explain(task_id) == Waiting(reason, {"running": 1, "max_running": 1})


def test_a_busy_resource_key_names_its_holders(tenant: Tenant, workers: Workers):
    workers(worker(tenant))
    holder = f.submit(tenant, resource_key="k")
    f.run_one(tenant)
    task_id = f.submit(tenant, resource_key="k")
    assert explain(task_id) == Waiting(Reason.RESOURCE_KEY, {"resource_key": "k", "limit": 1, "holders": [holder]})


@pytest.mark.parametrize("scope", ["application", "queue"])
def test_a_spent_start_budget_says_when_the_next_start_is_possible(scope: str, tenant: Tenant, workers: Workers):
    workers(worker(tenant))
    SET_LIMITS[scope](tenant, start_rate=(1, 2_678_400_000))
    f.running(tenant)
    found = explain(f.submit(tenant))
    assert (found.reason, found.detail["scope"]) == (Reason.START_RATE, scope)
    assert found.detail["next_at"] > f.now() + 30 * 86_400 * f.SECOND


def test_a_task_whose_workers_are_all_busy_says_so(tenant: Tenant, workers: Workers):
    f.running(tenant)
    task_id = f.submit(tenant)
    workers(worker(tenant, capacity=1))
    assert explain(task_id) == Waiting(Reason.NO_FREE_WORKER, {"workers": 1, "capacity": 1})
    workers(worker(tenant, capacity=1), worker(tenant, session_id=SESSION, capacity=1))
    assert explain(task_id).reason is Reason.BEHIND_OTHERS


def test_slots_kept_for_normal_work_are_not_free_for_urgent_work(strict_tenant: Tenant, workers: Workers):
    normal, urgent = f.submit(strict_tenant), f.submit(strict_tenant, priority=5)
    workers(worker(strict_tenant, capacity=2, normal_reserved_slots=2))
    assert explain(urgent).reason is Reason.NO_FREE_WORKER
    assert explain(normal).reason is Reason.BEHIND_OTHERS
    workers(worker(strict_tenant, capacity=2, normal_reserved_slots=1))
    assert explain(urgent).reason is Reason.BEHIND_OTHERS


@pytest.mark.parametrize("policy", ["AGED", "STRICT"])
def test_a_task_behind_others_says_how_many(policy: str, tenant: Tenant, strict_tenant: Tenant, workers: Workers):
    chosen = tenant if policy == "AGED" else strict_tenant
    workers(worker(chosen, handlers=frozenset({("h", "1"), ("other", "1")})))
    tasks = [f.submit(chosen, handler=handler) for handler in ("h", "other", "h")]
    urgent = f.submit(chosen, priority=9)
    assert [explain(task).detail["ahead"] for task in (urgent, *tasks)] == [0, 1, 2, 3]
    assert explain(tasks[2]) == Waiting(Reason.BEHIND_OTHERS, {"ahead": 3, "more": False})


def test_what_is_ahead_is_counted_up_to_a_bound(tenant: Tenant, workers: Workers, monkeypatch: pytest.MonkeyPatch):
    assert AHEAD_MAX == 1000
    monkeypatch.setattr(wait_reasons, "AHEAD_MAX", 2)
    workers(worker(tenant))
    tasks = f.submit_many(tenant, 4)
    assert explain(tasks[2]).detail == {"ahead": 2, "more": False}
    assert explain(tasks[3]).detail == {"ahead": 2, "more": True}


def test_the_first_gate_that_holds_is_reported_in_the_order_of_the_contract(tenant: Tenant, workers: Workers):
    """Everything holds at once; gate after gate is opened."""
    f.running(tenant, resource_key="k")
    task_id = f.submit(tenant, resource_key="k")
    f.submit(tenant, priority=9)
    f.change_queue(tenant, max_running=1, start_rate=(1, 2_678_400_000))
    f.set_quotas(tenant, max_running=1)
    f.pause(tenant)
    f.execute("UPDATE orbit_queue SET start_level = 0")
    f.due(task_id, seconds_ago=-60)
    for reason, open_gate in [
        (Reason.NOT_DUE, lambda: f.due(task_id, seconds_ago=0)),
        (Reason.QUEUE_PAUSED, lambda: f.queues.resume(tenant.principal, tenant.queue_id, actor=f.SYSTEM)),
        (Reason.NO_COMPATIBLE_WORKER, lambda: workers(worker(tenant, capacity=1))),
        (Reason.APPLICATION_LIMIT, lambda: f.set_quotas(tenant, max_running=None)),
        (Reason.QUEUE_LIMIT, lambda: f.change_queue(tenant, max_running=None)),
        (Reason.RESOURCE_KEY, lambda: set_namespace_limits(tenant.namespace_id, {"resource_limit": 2}, actor=f.SYSTEM)),
        (Reason.START_RATE, lambda: f.change_queue(tenant, start_rate=None)),
        (Reason.NO_FREE_WORKER, lambda: workers(worker(tenant))),
    ]:
        assert explain(task_id).reason is reason
        open_gate()
    assert explain(task_id).reason is Reason.BEHIND_OTHERS


def test_what_does_not_wait_has_no_reason(tenant: Tenant, workers: Workers):
    task_id = f.submit(tenant)
    f.claim_one(tenant)
    assert explain(task_id) is None
    assert explain("0" * 32) is None


def test_without_anybody_who_knows_the_workers_nothing_is_said_of_them(tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(wait_reasons, "_workers_of", None)
    assert explain(f.submit(tenant)).reason is Reason.BEHIND_OTHERS
