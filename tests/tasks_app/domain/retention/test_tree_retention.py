"""Retention keeps what a cancel and a count of children need, and no more."""

import pytest

from tasks_app.contract.rulings import Report
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.controls import replays
from tasks_app.domain.workflows import children, trees
from tests.support.domain.retention import count, prune
from tests.support.domain.retention import in_days as in_days
from tests.support.domain.retention import receipts_may_outlive_tasks as receipts_may_outlive_tasks
from tests.tasks_app import factories as f

YEAR_MS = 365 * 86_400_000


def chain(tenant, length, report=Report.SUCCEEDED):
    """Runs tasks that each publish the next. Returns the first, which ends with `report`, and the waiting last."""
    first = current = f.running(tenant)
    for _ in range(length):
        f.submit_child(tenant, current)
        f.finish(current, report if current is first else Report.SUCCEEDED, retryable=False)
        current = f.run_one(tenant)
    last = f.submit_child(tenant, current, delay_ms=YEAR_MS)
    f.finish(current)
    return f.id_of(first), last


def cancel_tree(tenant, task_id):
    trees.cancel_task(tenant.principal, task_id, trees.Cancel(SYSTEM, scope=trees.Scope.TREE))


def counts(tenant, task):
    return tuple(children.child_counts(tenant.principal, f.id_of(task)).values())


@pytest.mark.parametrize(
    ("report", "days"), [(Report.SUCCEEDED, [8]), (Report.SUCCEEDED, [8, 31]), (Report.FAILED, [91])]
)
def test_a_cancel_reaches_the_end_of_a_pruned_chain(tenant, in_days, report, days):
    first, last = chain(tenant, 12, report)
    before = counts(tenant, first)
    for day in days:
        in_days(day, prune)
    assert count("orbit_task") <= 3
    assert count("orbit_child") + count("orbit_descendant") <= 4
    assert counts(tenant, first) == before

    cancel_tree(tenant, first)

    assert f.state(last) == "CANCELED"


def test_nothing_remains_of_a_job_that_has_ended(tenant, in_days):
    first, _last = chain(tenant, 3)
    in_days(31, prune)
    cancel_tree(tenant, first)
    in_days(60, prune)
    assert counts(tenant, first) == (1, 1, 0, 0)

    in_days(62, prune)

    assert [count(f"orbit_{table}") for table in ("task", "child", "descendant", "pruned_children")] == [0] * 4


def test_counts_include_the_children_that_were_deleted(tenant, in_days):
    parent = f.running(tenant)
    for report in [Report.SUCCEEDED] * 9 + [Report.FAILED]:
        f.submit_child(tenant, parent)
        f.finish(f.run_one(tenant), report, retryable=False)
    f.cancel(tenant, f.submit_child(tenant, parent))
    f.finish(parent)

    for day in (8, 31):
        in_days(day, prune)
        assert counts(tenant, parent) == (11, 9, 2, 0)
    assert count("orbit_task") == 2


def test_the_replay_of_a_child_keeps_its_place_in_the_tree(tenant, in_days):
    parent = f.running(tenant)
    child = f.submit_child(tenant, parent)
    f.finish(parent)
    f.finish(f.run_one(tenant), Report.FAILED, retryable=False)
    replays.replay(tenant.principal, child, key="again", actor=SYSTEM)
    replay = f.run_one(tenant)
    last = f.submit_child(tenant, replay, delay_ms=YEAR_MS)
    f.finish(replay)

    for day in (31, 32):
        in_days(day, prune)
        assert counts(tenant, parent) == (1, 1, 0, 0)
    cancel_tree(tenant, f.id_of(parent))

    assert (f.state(last), count("orbit_task")) == ("CANCELED", 2)
