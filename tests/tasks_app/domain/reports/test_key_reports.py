"""Reports of a queue's fairness keys: what they count, and that a long key costs the others nothing."""

import pytest

from tasks_app.domain.queries import task_lists
from tasks_app.domain.queries.task_filters import TaskFilter
from tasks_app.domain.reports import keys, statistics
from tasks_app.domain.reports.keys import KeyReport
from tasks_app.models import FairnessKey, Queue
from tasks_app.states import TaskState
from tests.support.domain.query_costs import assert_not_more, work_of
from tests.support.domain.table_statistics import misleading_statistics  # noqa: F401
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant


def submit_keys(tenant: Tenant, *names: str) -> list[str]:
    return f.submit_together(tenant, *({"fairness_key": name} for name in names))


def all_keys(tenant: Tenant, *, limit: int) -> list[str]:
    found, after = keys.page(tenant.principal, tenant.queue_id, limit=limit, after=None)
    while after is not None:
        more, after = keys.page(tenant.principal, tenant.queue_id, limit=limit, after=after)
        found += more
    return [report.key for report in found]


def test_a_key_counts_its_ready_tasks_and_those_that_hold_a_slot(tenant: Tenant):
    f.in_state(tenant, TaskState.UNKNOWN, fairness_key="a")
    f.running(tenant, fairness_key="a")
    f.reserved(tenant, fairness_key="a")
    assert keys.get(tenant.queue_id, "a") == KeyReport("a", 1, None, None, False, 0, 2, None)
    f.submit(tenant, fairness_key="a", delay_ms=60_000)
    f.submit(tenant, fairness_key="a", queue_id=f.make_queue(tenant))
    submit_keys(tenant, "a", "a", "a", "A")
    report = keys.get(tenant.queue_id, "a")
    assert (report.ready, report.running) == (3, 2)


def test_the_longest_wait_is_that_of_the_oldest_task_whatever_its_priority(tenant: Tenant):
    due_at = f.now() - 100 * f.SECOND
    f.due(f.submit(tenant, fairness_key="a"), seconds_ago=0, at=due_at)
    f.submit(tenant, fairness_key="a", priority=9)
    waited_ms = keys.get(tenant.queue_id, "a").oldest_waiting_ms
    assert 100_000 <= waited_ms <= (f.now() - due_at) // 1000


@pytest.mark.parametrize("limit", [1, 3, 50])
def test_pages_have_each_key_with_exceptions_or_tasks_once_in_byte_order(
    limit: int, tenant: Tenant, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(keys, "SEEK_ROWS", 2)
    f.in_state(tenant, TaskState.SUCCEEDED, fairness_key="done")
    f.running(tenant, fairness_key="running")
    f.reserved(tenant, fairness_key="Reserved")
    f.submit_together(tenant, {}, {"fairness_key": "later", "delay_ms": 60_000})
    submit_keys(tenant, "a", "a", "a", "a b", "running", "é", "\U0001f600", "\uff21")
    for name, expires_at in (("a", None), ("idle", None), ("only a start budget", f.now())):
        FairnessKey.objects.create(queue_id=tenant.queue_id, fairness_key=name, weight=2, expires_at=expires_at)
    assert all_keys(tenant, limit=limit) == ["Reserved", "a", "a b", "idle", "running", "é", "\uff21", "\U0001f600"]


def test_the_busiest_keys_come_with_the_number_of_all_active_keys(tenant: Tenant):
    assert keys.busiest(Queue.objects.get(pk=tenant.queue_id), 2) == ([], 0)
    f.running(tenant, fairness_key="c")
    submit_keys(tenant, "a", "b", "b", "c", "c", "d")
    f.submit_many(tenant, 4)
    found = keys.busiest(Queue.objects.get(pk=tenant.queue_id), 2)
    assert [(one.key, one.ready, one.running) for one in found.keys] == [("c", 2, 1), ("b", 2, 0)]
    assert found.total == 4


def test_a_long_queue_keeps_its_counts_for_a_while_but_not_its_settings(
    tenant: Tenant, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(statistics, "LONG_QUEUE", 0)
    monkeypatch.setattr(statistics, "CACHE_FACTOR", 10**9)
    submit_keys(tenant, "a")
    queue = Queue.objects.get(pk=tenant.queue_id)
    keys.busiest(queue, 1)
    submit_keys(tenant, "a")
    FairnessKey.objects.create(queue=queue, fairness_key="a", paused=True)
    (report,) = keys.busiest(queue, 1).keys
    assert (report.ready, report.paused) == (1, True)


@pytest.mark.usefixtures("misleading_statistics")
def test_a_long_key_does_not_slow_the_pages_or_task_lists_of_other_keys(
    tenant: Tenant, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(keys, "SEEK_ROWS", 5)
    rare, _, long_key, _ = submit_keys(tenant, "a", "b", "long", "z")
    f.backlog(long_key, 10)

    def read() -> None:
        for after, expected in ((None, ["a", "b"]), ("long", ["z"])):
            found, _ = keys.page(tenant.principal, tenant.queue_id, limit=2, after=after)
            assert [report.key for report in found] == expected
        for queue_id in (None, tenant.queue_id):
            tasks, _ = task_lists.page(tenant.principal, TaskFilter(queue_id, fairness_key="a"), limit=5, before=None)
            assert [task.task_id for task in tasks] == [rare]

    alone = work_of(read)
    f.backlog(long_key, 1000)
    assert_not_more(work_of(read), alone)
