"""Tasks that wait because of their fairness key: they say why, and do not count as starving."""

from collections.abc import Callable
from typing import Any

import pytest

from tasks_app.domain.queries import wait_reasons
from tasks_app.domain.queries.wait_reasons import Reason, Waiting, explain
from tasks_app.domain.reports import attention, statistics
from tests.support.domain.query_costs import assert_not_more, work_of
from tests.support.domain.table_statistics import misleading_statistics  # noqa: F401
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant, make_tenant

HOUR_MS = 3_600_000


@pytest.fixture(autouse=True)
def workers_are_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wait_reasons, "_workers_of", None)


def overdue(tenant: Tenant, **fields: Any) -> str:
    task_id = f.submit(tenant, **fields)
    f.due(task_id, seconds_ago=3600)
    return task_id


def starving(tenant: Tenant) -> list[int]:
    """The starving priorities, on which the statistics, the metrics and the dashboard must agree."""
    priorities = list(statistics.of_queue(tenant.principal, tenant.queue_id).starving_priorities)
    assert [tier.priority for _, tiers in attention.backlog() for tier in tiers if tier.is_starving] == priorities
    assert attention.starving().count == len(priorities)
    return priorities


def test_a_paused_key_is_named_even_if_no_worker_is_connected(tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(wait_reasons, "_workers_of", lambda namespace_id: [])
    held, other = f.submit(tenant, fairness_key="a"), f.submit(tenant, fairness_key="b")
    f.set_key(tenant, "a", paused=True)
    assert explain(held) == Waiting(Reason.KEY_PAUSED, {"fairness_key": "a"})
    assert explain(other).reason is Reason.NO_COMPATIBLE_WORKER


def test_a_key_at_its_limit_says_how_many_run(tenant: Tenant):
    f.running(tenant, fairness_key="a")
    f.reserved(tenant, fairness_key="a")
    task_id = f.submit(tenant, fairness_key="a")
    f.change_queue(tenant, key_max_running=1)
    assert explain(task_id) == Waiting(Reason.KEY_LIMIT, {"fairness_key": "a", "running": 2, "max_running": 1})
    f.set_key(tenant, "a", max_running=3)
    assert explain(task_id).reason is Reason.BEHIND_OTHERS


@pytest.mark.parametrize("use_start", [f.running, f.reserved])
def test_a_key_without_starts_says_when_it_has_the_next(use_start: Callable[..., Any], tenant: Tenant):
    f.change_queue(tenant, key_start_rate=(1, HOUR_MS))
    began_at = f.now()
    use_start(tenant, fairness_key="a")
    waiting = explain(f.submit(tenant, fairness_key="a"))
    assert (waiting.reason, waiting.detail["fairness_key"]) == (Reason.KEY_START_RATE, "a")
    assert began_at <= waiting.detail["next_at"] - HOUR_MS * 1000 <= f.now()


def test_only_tasks_of_the_same_key_are_ahead(tenant: Tenant):
    f.submit_many(tenant, 3, fairness_key="flood")
    keyless = f.submit_many(tenant, 3)
    keyed = f.submit_many(tenant, 2, fairness_key="a")
    assert explain(keyed[1]).detail == {"ahead": 1, "more": False, "scope": "key", "fairness_key": "a"}
    assert explain(keyless[2]).detail == {"ahead": 2, "more": False, "scope": "key"}


@pytest.mark.parametrize("hold", [{"paused": True}, {"max_running": 1}, {"start_rate": (1, HOUR_MS)}])
def test_tasks_that_their_key_holds_back_are_backlog_but_not_starving(hold: dict[str, Any], tenant: Tenant):
    f.set_key(tenant, "a", start_rate=hold.get("start_rate"))
    f.running(tenant, fairness_key="a")
    overdue(tenant, fairness_key="a")
    f.submit_together(tenant, {}, {"fairness_key": "b"})
    f.set_key(tenant, "a", **hold)
    assert starving(tenant) == []
    assert statistics.of_queue(tenant.principal, tenant.queue_id).backlog == {0: 3}
    f.set_key(tenant, "a")
    assert starving(tenant) == [0]


@pytest.mark.parametrize("long_queue", [0, 100], ids=["long queue", "short queue"])
@pytest.mark.parametrize("policy", ["AGED", "STRICT"])
def test_a_paused_key_does_not_hide_that_other_tasks_starve(
    policy: str, long_queue: int, database: None, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(statistics, "LONG_QUEUE", long_queue)
    monkeypatch.setattr(statistics, "SEEK_ROWS", 1)
    tenant = make_tenant(policy=policy)
    f.set_key(tenant, "a", paused=True)
    for key, priority in (("a", 0), ("a", 1), ("a", 2), ("b", 1), (None, 2)):
        overdue(tenant, fairness_key=key, priority=priority)
    assert starving(tenant) == [2, 1]


@pytest.mark.usefixtures("misleading_statistics")
@pytest.mark.parametrize("policy", ["AGED", "STRICT"])
def test_a_starving_priority_is_found_without_reading_the_backlog_of_another_one(
    policy: str, database: None, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(statistics, "FRONT_ROWS", 5)
    monkeypatch.setattr(statistics, "LONG_QUEUE", 0)
    tenant = make_tenant(policy=policy)
    overdue(tenant, fairness_key="a", priority=1)
    task_id = overdue(tenant)
    f.backlog(task_id, 10)
    alone = work_of(attention.starving)
    f.backlog(task_id, 1000)
    assert_not_more(work_of(attention.starving), alone)
    assert attention.starving().count == 2


@pytest.mark.usefixtures("misleading_statistics")
def test_the_backlog_of_a_paused_key_is_skipped_in_the_search_for_starving_tasks(
    tenant: Tenant, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(statistics, "SEEK_ROWS", 5)
    monkeypatch.setattr(statistics, "FRONT_ROWS", 5)
    monkeypatch.setattr(statistics, "LONG_QUEUE", 0)
    f.set_key(tenant, "a", paused=True)
    task_id = overdue(tenant, fairness_key="a")
    f.backlog(task_id, 10)
    alone = work_of(attention.starving)
    f.backlog(task_id, 1000)
    assert_not_more(work_of(attention.starving), alone)
