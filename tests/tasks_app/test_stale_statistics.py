"""Running tasks does not scan tables when InnoDB's statistics are out of date."""

import re
from contextlib import contextmanager

import pytest
from django.db import connection

from orbit_project.serving.front import long_poll_changes
from orbit_project.serving.front.long_polls import Wait
from tasks_app.databases.statistics import StatisticsRefresh
from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.tasks import event_feed, reads, wait_reasons
from tasks_app.domain.tasks.attempts import attempts, history
from tasks_app.domain.tasks.claims import claims
from tasks_app.domain.tasks.workflows import children, descendants, steps
from tasks_app.domain.upkeep import retention
from tasks_app.domain.webhooks import deliveries
from tasks_app.rules.attempt_items import Answer, RenewItem, StepEvent, StepItem
from tasks_app.states import TaskState
from tests.support.domain.webhooks import make as make_webhook
from tests.support.workers.sessions import open_session
from tests.tasks_app import factories as f

pytestmark = pytest.mark.mariadb_only("SQLite has no statistics unless ANALYZE is run")

GROWING_TABLES = [
    f"orbit_{name}"
    for name in (
        *("task", "attempt", "event", "step", "wait", "child", "task_log", "idempotency_record"),
        *("resource_key", "key_backlog", "burst"),
    )
]
TABLE_ROWS, BATCH = 1000, 50
UNHINTED_DELETE = re.compile(r"DELETE FROM orbit_key_backlog|^DELETE FROM .* AND 1 = 1$")  # the latter are retention's


@pytest.fixture(autouse=True)
def no_automatic_recalculation(tenant):
    for table in GROWING_TABLES:
        f.execute(f"TRUNCATE TABLE {table}")  # pages left by earlier tests would change the plans
        f.execute(f"ALTER TABLE {table} STATS_AUTO_RECALC = 0")
    yield
    for table in GROWING_TABLES:
        f.execute(f"ALTER TABLE {table} STATS_AUTO_RECALC = DEFAULT")


def analyze_tables():
    f.execute(f"ANALYZE TABLE {', '.join(GROWING_TABLES)}")


def reload_statistics():
    """Makes the server read the stored statistics, as it does after a restart."""
    for table in GROWING_TABLES:
        f.execute(f"RENAME TABLE {table} TO renamed, renamed TO {table}")


@contextmanager
def scans():
    """Collects the packets that read at least as many rows as one of the tables holds."""
    found, last_sql, last_count = [], "", None

    def note(sql):
        nonlocal last_sql, last_count
        cursor = connection.connection.cursor()
        cursor.execute("SHOW SESSION STATUS LIKE 'Handler_read%'")
        count = sum(int(value) for _, value in cursor.fetchall())
        if last_count is not None and count - last_count >= TABLE_ROWS:
            found.append(last_sql.replace(", %s", "").replace("WHEN %s THEN %s ", ""))
        last_sql, last_count = sql, count

    def measure(execute, sql, *rest):
        note(sql)
        return execute(sql, *rest)

    with connection.execute_wrapper(measure):
        yield found
    note("")


def record_steps(offers):
    results = steps.record([StepItem(f.held(offer), "first", StepEvent.DONE, None) for offer in offers])
    assert len(results) == len(offers)


def fill_tables(tenant, rows):
    """Adds finished children with steps and resource keys, and a backlog with and without fairness keys."""
    parent = f.running(tenant)
    for first in range(0, rows, 100):
        keys = [f"{number} of {rows}" for number in range(first, first + 100)]
        f.submit_together(tenant, *({"resource_key": key, **f.child_of(parent)} for key in keys))
        offers = f.run_all(tenant, len(keys))
        record_steps(offers)
        attempts.finish([f.report_of(offer) for offer in offers])
        f.submit_together(tenant, *({"handler": "foreign", "fairness_key": key} for key in keys))
    f.finish(parent)
    f.backlog(f.submit(tenant, handler="foreign"), rows)
    while event_feed.sequence(tenant.namespace_id):
        pass


def run_tasks(tenant, tasks):
    """Takes tasks through a release, a start, a renewal, a step, a retry and a finish that starts the next one."""
    f.submit_together(tenant, *({"retry": f.SAFE_AT_ONCE, **task} for task in tasks))
    reserved = f.claim(tenant, limit=BATCH).offers
    assert len(claims.confirm_offers(claims.ClaimOutcome(reserved)).offers) == BATCH
    f.release(*reserved)

    running, waiting = f.run_all(tenant, BATCH // 2), f.claim(tenant, limit=BATCH // 2).offers
    attempts.renew([RenewItem(f.held(offer), percent=1) for offer in running])
    assert len(history.locate(tenant.namespace_id, [offer.task.attempt_id for offer in running])) == len(running)
    pairs = zip(running, waiting, strict=True)
    results = attempts.finish([f.report_of(one, next=f.held(other), starter=f.starter(tenant)) for one, other in pairs])
    assert {result.next.answer for result in results} == {Answer.STARTED}

    record_steps(waiting)
    for offer in waiting:
        f.expire_lease(offer)
    f.sweep()
    again = f.claim(tenant, limit=BATCH, supports_steps=True).offers
    assert [len(result.steps) for result in f.start_knowing_steps(tenant, *again)] == [1] * len(waiting)
    attempts.finish([f.report_of(offer) for offer in again])


def run_family(tenant):
    parent = f.running(tenant)
    task_ids = f.submit_many(tenant, BATCH, **f.child_of(parent))
    f.wait(parent, children=True)
    wait_reasons.explain(f.id_of(parent))
    descendants.count_unfinished(f.id_of(parent))
    page, _ = reads.page(tenant.principal, reads.TaskFilter(parent_task_id=f.id_of(parent)), limit=BATCH, before=None)
    assert len(page) == BATCH
    revision = f.row(parent).revision
    children.cancel_family(tenant.principal, f.id_of(parent), revision=revision, reason=None, actor=SYSTEM)
    assert f.state(task_ids[0]) is TaskState.CANCELED


def poll_and_prune(tenant):
    task_ids = f.submit_many(tenant, BATCH)
    attempts.finish([f.report_of(offer) for offer in f.run_all(tenant, BATCH)])
    waits = [Wait(("task", task_id), seen=1, wait_ms=1000, document={}) for task_id in task_ids]
    assert len(long_poll_changes.changed(waits)) == BATCH
    of_tasks, cutoff = retention.kinds()[0], f.now() + 1
    assert run_transaction(lambda tx: of_tasks.delete(tx, task_ids, cutoff)) == BATCH


def resume_session_under_a_start_rate(tenant):
    f.change_queue(tenant, start_rate=(BATCH, 60_000))
    session_id = open_session(tenant).session_id
    f.submit_many(tenant, BATCH)
    assert len(f.claim(tenant, limit=BATCH, session_id=session_id).offers) == BATCH
    assert len(open_session(tenant, session_id=session_id).held) == BATCH


def scans_of_running_tasks(tenant):
    position = event_feed.head_position(tenant.namespace_id)
    webhook = make_webhook(tenant, "https://shop.example/hook")  # nothing is sent to it
    with scans() as found:
        run_tasks(tenant, [{}] * BATCH)
        assert len(event_feed.read_feed(tenant.principal, after=position, limit=BATCH).events) == BATCH
        run_tasks(tenant, [{"resource_key": f"new {number}"} for number in range(BATCH)])
        run_tasks(tenant, [{"fairness_key": f"new {number}"} for number in range(BATCH)])
        run_family(tenant)
        assert [due.webhook_id for due in deliveries.due()] == [webhook.webhook_id]
        poll_and_prune(tenant)
        resume_session_under_a_start_rate(tenant)
    f.execute("DELETE FROM orbit_idempotency_record WHERE task_id NOT IN (SELECT task_id FROM orbit_task)")
    return found


def test_after_a_first_backlog_only_the_sweep_scans_until_the_statistics_are_refreshed(tenant):
    analyze_tables()
    fill_tables(tenant, TABLE_ROWS)

    assert [sql for sql in scans_of_running_tasks(tenant) if "MIN(wake_at)" not in sql] == []

    StatisticsRefresh().step()
    with scans() as found:
        f.sweep()
    assert found == []


def test_after_a_restart_with_old_statistics_only_deletions_scan(tenant):
    """A DELETE takes no index hint. InnoDB recalculates these statistics within seconds, unless that is turned off."""
    fill_tables(tenant, TABLE_ROWS // 10)
    analyze_tables()
    fill_tables(tenant, TABLE_ROWS)
    reload_statistics()

    assert [sql for sql in scans_of_running_tasks(tenant) if not UNHINTED_DELETE.search(sql)] == []
