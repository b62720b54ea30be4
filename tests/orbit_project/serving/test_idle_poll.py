"""One statement tells which maintenance loops have work."""

from collections import Counter
from dataclasses import replace
from unittest.mock import Mock

import pytest
from django.db import OperationalError, connection

from orbit_project.serving import maintenance
from orbit_project.serving.maintenance import idle_loops, loops
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.core.sweeps import sweeps
from tasks_app.domain.core.sweeps.selection import BatchSelector
from tasks_app.domain.plans import plans
from tasks_app.domain.upkeep.observation import observe_if_due
from tasks_app.models import BulkOperation, FairnessKey, Observation, Plan, ResourceKey
from tasks_app.states import TaskState
from tests.support.domain.plans import definition
from tests.support.domain.query_costs import BACKLOG, assert_not_more, statements, work_of
from tests.support.domain.table_statistics import analyze_tables
from tests.support.domain.webhooks import make as make_webhook
from tests.tasks_app import factories as f

pytestmark = pytest.mark.each_engine


@pytest.fixture(autouse=True)
def fresh_selector(monkeypatch):
    monkeypatch.setattr(sweeps, "_selector", BatchSelector())
    maintenance.recheck_expected.clear()


def expired_lease(tenant):
    f.expire_lease(f.running(tenant))


def waiting_parent(tenant):
    parent = f.running(tenant)
    f.submit_child(tenant, parent)
    f.wait(parent, children=True)


def key_to_recheck(tenant):
    f.submit(tenant, resource_key="k")
    ResourceKey.objects.update(recheck_at=f.now())


def expired_fairness_key(tenant):
    FairnessKey.objects.create(queue_id=tenant.queue_id, fairness_key="k", expires_at=f.now())


def due_plan(tenant):
    plans.create(tenant.principal, "p", definition(tenant), actor=SYSTEM)
    Plan.objects.update(next_fire_at=f.now())


def bulk_operation(tenant):
    times = dict.fromkeys(("created_at", "updated_at", "run_at"), f.now())
    BulkOperation.objects.create(bulk_id="b" * 32, verb="CANCEL", selected=1, **times)


@pytest.mark.parametrize(
    ("name", "add_work"),
    [
        ("sweep", expired_lease),
        ("children", waiting_parent),
        ("resource keys", key_to_recheck),
        ("fairness keys", expired_fairness_key),
        ("fairness keys", lambda tenant: f.submit(tenant, fairness_key="k")),
        ("plans", due_plan),
        ("webhooks", lambda tenant: make_webhook(tenant, "https://shop.example/hook")),  # nothing is sent to it
        ("erasure", lambda tenant: f.cancel(tenant, f.submit(tenant, sensitive=True))),
        ("bulk operations", bulk_operation),
        ("alerts", lambda tenant: f.in_state(tenant, TaskState.UNKNOWN)),
        ("observation", lambda tenant: Observation.objects.update(due_at=f.now())),
        ("observation", lambda tenant: Observation.objects.all().delete()),
    ],
)
def test_work_ends_the_idle_state_of_its_loop(tenant, name, add_work):
    observe_if_due()
    before = idle_loops()
    add_work(tenant)
    assert before - idle_loops() == {name}


def test_one_statement_covers_all_frequent_loops(tenant):
    with statements() as sent:
        idle = idle_loops()
    assert len(sent) <= 1
    assert idle >= {loop.name for loop in loops() if loop.seconds <= 5} - {"idle poll", "observation"}


def test_a_sweep_still_wakes_the_workers_after_another_node_took_the_task(tenant):
    sweeps._selector.expected = [(tenant.application_id, f.now())]
    assert "sweep" not in idle_loops()
    sweeps.sweep_due()
    assert "sweep" in idle_loops()


def test_the_poll_does_not_read_a_backlog_of_delayed_tasks(tenant):
    task_id = f.submit(tenant, delay_ms=3_600_000)
    alone = work_of(idle_loops)
    f.backlog(task_id, BACKLOG)
    if connection.vendor == "mysql":  # Like the sweep, it needs statistics there.
        analyze_tables()
        idle_loops()  # MySQL 8.0 counts the rows of its data dictionary when it opens the tables again.
    assert_not_more(work_of(idle_loops), alone)
    assert "sweep" in idle_loops()


def test_no_loop_is_idle_while_the_poll_fails(monkeypatch):
    monkeypatch.setattr(maintenance, "idle_loops", Mock(side_effect=OperationalError))
    loop = Mock()
    with pytest.raises(OperationalError):
        maintenance.poll([loop])
    loop.set_idle.assert_called_once_with(False)


def test_alerts_are_never_idle_with_a_destination(tenant, settings):
    settings.ORBIT = replace(settings.ORBIT, alert_emails=("operators@shop.example",))
    assert "alerts" not in idle_loops()


def test_ten_seconds_of_polls_ask_about_each_loop_at_its_own_pace(tenant):
    poll = maintenance.IdlePoll(loops())
    with statements() as sent:
        for _ in range(20):
            poll.step()
    reads = Counter(word for sql, _ in sent for word in sql.replace(")", " ").split() if word.startswith("orbit_"))
    assert min(reads["orbit_task"], reads["orbit_plan"], reads["orbit_resource_key"]) >= len(sent) == 20
    assert (reads["orbit_webhook"], reads["orbit_bulk_operation"], reads["orbit_observation"]) == (10, 5, 2)
    assert reads["orbit_sequence"] == 2
    assert reads.total() <= 135
