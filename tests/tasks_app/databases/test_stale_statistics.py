"""Running tasks does not scan tables when the planner's statistics are out of date."""

import re
from contextlib import contextmanager

import pytest
from django.db import connection

from orbit_project.serving.front import long_poll_changes
from orbit_project.serving.front.long_polls import Wait
from tasks_app.databases.transactions import run_transaction
from tasks_app.databases.upkeep import StatisticsRefresh
from tasks_app.domain import retention
from tasks_app.domain.core.attempts import attempts, history
from tasks_app.domain.core.claims import claims
from tasks_app.domain.queries import event_feed, task_lists, wait_reasons
from tasks_app.domain.queries.task_filters import TaskFilter
from tasks_app.domain.webhooks import deliveries
from tasks_app.domain.workflows import children, steps
from tasks_app.domain.workflows.trees import Scope
from tasks_app.rules.attempt_items import Answer, RenewItem, StepEvent, StepItem
from tasks_app.states import TaskState
from tests.support.domain.query_costs import rows_by_packet, statements
from tests.support.domain.table_statistics import (
    GROWING_TABLES,
    ON_POSTGRESQL,
    analyze_finished_tasks,
    analyze_tables,
    without_statistics,
)
from tests.support.domain.webhooks import make as make_webhook
from tests.support.plans import explain
from tests.support.workers.sessions import open_session
from tests.tasks_app import factories as f

pytestmark = [pytest.mark.slow, pytest.mark.server_only("SQLite has no statistics unless ANALYZE is run")]

TABLE_ROWS, BATCH = 1000, 50
UNHINTED_DELETE = re.compile(r"DELETE FROM orbit_key_backlog|^DELETE FROM .* AND 1 = 1$")  # the latter are retention's


@pytest.fixture(autouse=True)
def no_automatic_recalculation(tenant):
    if ON_POSTGRESQL:
        with without_statistics():
            yield
        return
    for table in GROWING_TABLES:
        f.execute(f"TRUNCATE TABLE {table}")  # pages left by earlier tests would change the plans
        f.execute(f"ALTER TABLE {table} STATS_AUTO_RECALC = 0")
    yield
    for table in GROWING_TABLES:
        f.execute(f"ALTER TABLE {table} STATS_AUTO_RECALC = DEFAULT")


def reload_statistics():
    """Makes the server read the stored statistics, as it does after a restart."""
    for table in GROWING_TABLES:
        f.execute(f"RENAME TABLE {table} TO renamed, renamed TO {table}")


def scans():
    """Collects the packets that read at least as many rows as one of the tables holds."""
    return postgresql_scans() if ON_POSTGRESQL else innodb_scans()


def shortened(sql):
    return sql.replace(", %s", "").replace(", (%s)", "").replace("WHEN %s THEN %s ", "")


@contextmanager
def postgresql_scans():
    """Also checks the plans, because the server does not count the entries that it skips within an index."""
    found = []
    with statements() as seen, rows_by_packet() as packets:
        yield found
    found += [shortened(sql) for sql, rows in packets if rows >= TABLE_ROWS]
    with connection.cursor() as cursor:
        cursor.execute("SELECT indexrelid::regclass::text, pg_get_indexdef(indexrelid, 1, true) FROM pg_index")
        first_columns = dict(cursor.fetchall())
    for sql, params in dict(seen).items():
        for step in [] if sql.startswith("INSERT") else explain(sql, params):
            if step["table"] in ("orbit_task", "orbit_event") and first_columns[step["key"]] not in str(step["ref"]):
                found.append(f"all of {step['key']}: {shortened(sql)}")


@contextmanager
def innodb_scans():
    found, last_sql, last_count = [], "", None

    def note(sql):
        nonlocal last_sql, last_count
        cursor = connection.connection.cursor()
        cursor.execute("SHOW SESSION STATUS LIKE 'Handler_read%'")
        count = sum(int(value) for _, value in cursor.fetchall())
        if last_count is not None and count - last_count >= TABLE_ROWS:
            found.append(shortened(last_sql))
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
        attempts.move([f.report_of(offer) for offer in offers])
        f.submit_together(tenant, *({"handler": "foreign", "fairness_key": key} for key in keys))
    f.finish(parent)
    f.backlog(f.submit(tenant, handler="foreign"), rows)
    while event_feed.assign_positions(tenant.namespace_id):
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
    results = attempts.move([f.report_of(one, next=f.held(other), starter=f.starter(tenant)) for one, other in pairs])
    assert {result.next.answer for result in results} == {Answer.STARTED}

    record_steps(waiting)
    for offer in waiting:
        f.expire_lease(offer)
    f.sweep()
    again = f.claim(tenant, limit=BATCH, supports_steps=True).offers
    assert [len(result.steps) for result in f.start_knowing_steps(tenant, *again)] == [1] * len(waiting)
    attempts.move([f.report_of(offer) for offer in again])


def run_family(tenant):
    parent = f.running(tenant)
    task_ids = f.submit_many(tenant, BATCH, **f.child_of(parent))
    f.wait(parent, children=True)
    wait_reasons.explain(f.id_of(parent))
    children.count_unfinished(f.id_of(parent))
    page, _ = task_lists.page(tenant.principal, TaskFilter(parent_task_id=f.id_of(parent)), limit=BATCH, before=None)
    assert len(page) == BATCH
    f.cancel(tenant, parent, scope=Scope.CHILDREN)
    assert f.state(task_ids[0]) is TaskState.CANCELED


def poll_and_prune(tenant):
    task_ids = f.submit_many(tenant, BATCH)
    attempts.move([f.report_of(offer) for offer in f.run_all(tenant, BATCH)])
    waits = [Wait(("task", task_id), seen=1, wait_ms=1000, document={}) for task_id in task_ids]
    assert len(long_poll_changes.changed(waits)) == BATCH
    of_tasks, cutoff = retention.kinds()[0], f.now() + 1
    assert run_transaction(lambda tx: of_tasks.delete(tx, task_ids, cutoff)) == BATCH


def resume_session_under_a_start_rate(tenant):
    f.change_queue(tenant, start_rate=(BATCH, 60_000))
    session_id = open_session(tenant).session_id
    f.submit_many(tenant, BATCH)
    assert len(f.claim(tenant, limit=BATCH, session_id=session_id).offers) == BATCH
    assert len(open_session(tenant, session_id=session_id).owned) == BATCH


def scans_of_running_tasks(tenant):
    position = event_feed.last_position(tenant.namespace_id)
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


@pytest.mark.mariadb_only("the exceptions are InnoDB's")
def test_after_a_first_backlog_only_the_sweep_scans_until_the_statistics_are_refreshed(tenant):
    analyze_tables()
    fill_tables(tenant, TABLE_ROWS)

    assert [sql for sql in scans_of_running_tasks(tenant) if "MIN(wake_at)" not in sql] == []

    StatisticsRefresh().step()
    with scans() as found:
        f.sweep()
    assert found == []


@pytest.mark.mariadb_only("the exceptions are InnoDB's")
def test_after_a_restart_with_old_statistics_only_deletions_scan(tenant):
    """A DELETE takes no index hint. InnoDB recalculates these statistics within seconds, unless that is turned off."""
    fill_tables(tenant, TABLE_ROWS // 10)
    analyze_tables()
    fill_tables(tenant, TABLE_ROWS)
    reload_statistics()

    assert [sql for sql in scans_of_running_tasks(tenant) if not UNHINTED_DELETE.search(sql)] == []


@pytest.mark.postgresql_only("the other tests cover InnoDB")
@pytest.mark.parametrize("statistics", ["empty", "of another tenant", "current"])
def test_running_tasks_scans_no_table(tenant, statistics):
    if statistics == "of another tenant":
        analyze_finished_tasks()
    fill_tables(tenant, TABLE_ROWS)
    if statistics == "current":
        analyze_tables()

    found = scans_of_running_tasks(tenant)

    if statistics != "current":
        # Until `orbit_child` is first analyzed, the planner expects these parents to have a quarter of all children.
        found = [sql for sql in found if "WHERE c.parent_id IN" not in sql]
    assert not found, "\n".join(dict.fromkeys(found))


@pytest.mark.postgresql_only("InnoDB samples a growing table by itself")
def test_a_table_is_analyzed_each_time_it_has_doubled(tenant):
    def rows_known_after_adding(count):
        f.backlog(f.submit(tenant), count)
        StatisticsRefresh().step()
        return f.rows_of("pg_class", "oid = 'orbit_task'::regclass")[0].reltuples

    assert [rows_known_after_adding(count) for count in (1000, 100, 1000)] == [1001, 1001, 2103]
