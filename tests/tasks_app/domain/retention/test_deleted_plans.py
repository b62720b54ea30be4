"""A deleted plan is pruned after its history."""

from tasks_app.domain import deletion, retention
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.plans import firing
from tasks_app.domain.retention import pacing
from tasks_app.models import Plan, PlanVersion
from tests.support.domain.plans import make
from tests.support.domain.retention import in_days as in_days
from tests.support.domain.retention import prune
from tests.support.domain.retention import receipts_may_outlive_tasks as receipts_may_outlive_tasks
from tests.tasks_app import factories as f


def test_a_deleted_plan_goes_with_its_versions_unless_a_task_is_unfinished(tenant, in_days, monkeypatch):
    monkeypatch.setattr(pacing, "FIRST_READ_ROWS", 1)
    live, busy, done, unused = (make(tenant, name) for name in ("live", "busy", "done", "unused"))
    firing.trigger(tenant.principal, done.pk, key="done")
    f.finish(f.run_one(tenant))
    firing.trigger(tenant.principal, busy.pk, key="busy")
    for plan in (busy, done, unused):
        deletion.delete_plan(tenant.principal, plan.pk, actor=SYSTEM)
    in_days(89, prune)
    assert Plan.objects.count() == 4

    in_days(91, prune)

    for model in (Plan, PlanVersion):
        assert set(model.objects.values_list("plan_id", flat=True)) == {live.pk, busy.pk}


def test_a_node_looks_for_deleted_plans_twice_a_day(tenant, in_days):
    deletion.delete_plan(tenant.principal, make(tenant).pk, actor=SYSTEM)
    node, left = retention.Retention(sleep=lambda seconds: None), []

    for day in (89.9, 90.1, 90.5):
        in_days(day)
        while node.step():
            pass
        left.append(Plan.objects.count())

    assert left == [1, 1, 0]
