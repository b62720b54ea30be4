"""PostgreSQL's wide indexes leave out finished work, and their migrations run while the tables are in use."""

from contextlib import closing, suppress
from importlib import import_module
from unittest.mock import Mock

import pytest
from django.apps import apps
from django.db import IntegrityError, connection, connections
from django.db.models.signals import pre_migrate

from orbit_sdk.contrib.django.migrations import _waits
from tasks_app.contract import schema_changes
from tasks_app.contract.schema_changes import OnlineIndexes, WaitReporter
from tasks_app.domain.queries import task_lists
from tasks_app.domain.queries.task_filters import TaskFilter
from tasks_app.domain.reports import statistics
from tasks_app.models import ActorKind, AuditEntry
from tasks_app.states import TaskState
from tests.orbit_project.interrupted_migrate import Interrupted, Interruption
from tests.support import engine
from tests.support.databases import connect
from tests.support.domain.query_costs import BACKLOG, statements, work_of
from tests.support.domain.table_statistics import analyze_tables, without_statistics
from tests.support.plans import explain
from tests.tasks_app import factories as f

pytestmark = pytest.mark.postgresql_only("the other engines have the models' indexes")

OF_TASKS = import_module("tasks_app.migrations.0034_smaller_indexes")
OF_OUTBOX = import_module("orbit_sdk.contrib.django.migrations.0013_smaller_indexes")


@pytest.fixture
def used_tables(tenant):
    f.submit_many(tenant, 2)
    f.execute(
        f"INSERT INTO {OF_OUTBOX.ENTRIES} (key, key_digest, request, state, task_id, attempts, error_code,"
        " error_message, next_attempt_at, created_at, updated_at)"
        " VALUES ('k', 'd', '', 'SENT', 't', 0, '', '', now(), now(), now())"
    )
    yield
    f.execute(f"DELETE FROM {OF_OUTBOX.ENTRIES}")


@pytest.fixture
def large_tables(used_tables, monkeypatch):
    monkeypatch.setattr(schema_changes, "SMALL_TABLE_BYTES", 0)
    monkeypatch.setattr("orbit_sdk.contract.schema_changes.SMALL_TABLE_BYTES", 0)


def run(step):
    step(apps, connection.schema_editor(atomic=False))


def definitions():
    return {index.indexname: index.indexdef for index in f.rows_of("pg_indexes", "schemaname = 'orbit'")}


def rows_in(index):
    (found,) = f.rows_of(
        "(SELECT indexrelid, indrelid::regclass::text AS name, pg_get_expr(indpred, indrelid) AS test FROM pg_index) i",
        f"indexrelid = '{index}'::regclass",
    )
    return len(f.rows_of(found.name, found.test))


def test_finished_work_leaves_the_wide_indexes(tenant, used_tables):
    f.finish(*f.run_all(tenant, 1))

    assert [rows_in(index) for index in ("task_to_claim", "task_of_fairness_key", "task_in_state")] == [1, 1, 2]
    assert [rows_in(index) for index in OF_OUTBOX.PARTIAL] == [0, 0, 0]


def test_a_submission_stays_out_of_the_index_of_operators_actions(tenant):
    before = rows_in("audit_of_kind")

    task_id = f.submit(tenant)

    assert AuditEntry.objects.filter(object_id=task_id).exists()
    assert rows_in("audit_of_kind") == before


@pytest.mark.parametrize("kinds", [[ActorKind.USER], [ActorKind.COMMAND], [ActorKind.USER, ActorKind.COMMAND]])
def test_operators_actions_are_found_by_their_index(database, kinds):
    (step,) = explain(*AuditEntry.objects.filter(actor_kind__in=kinds).query.sql_with_params())

    assert step["key"] == "audit_of_kind"


@pytest.mark.parametrize("is_analyzed", [False, True])
def test_lists_and_counts_of_a_queue_do_not_read_other_queues(tenant, is_analyzed):
    def read():
        statistics.of_queue(tenant.principal, tenant.queue_id)
        for states in ((), (TaskState.SUCCEEDED,), (TaskState.READY, TaskState.SUCCEEDED)):
            wanted = TaskFilter(queue_id=tenant.queue_id, states=states)
            assert len(task_lists.page(tenant.principal, wanted, limit=10, before=None)[0]) == 1

    with without_statistics():
        f.finish(f.running(tenant))
        f.backlog(f.submit(f.make_tenant()), BACKLOG)
        if is_analyzed:
            analyze_tables()

        assert work_of(read) < BACKLOG / 10


@pytest.mark.parametrize("test", ["= 'ab'", "LIKE 'ab%'"])
def test_one_index_finds_digests_and_their_prefixes(used_tables, test):
    (step,) = explain(f"SELECT * FROM {OF_OUTBOX.ENTRIES} WHERE key_digest {test}", None)

    assert step["ref"]
    assert [name for name, sql in definitions().items() if "(key_digest" in sql] == [step["key"]]


@pytest.mark.parametrize("migration", [OF_TASKS, OF_OUTBOX], ids=["tasks", "outbox"])
def test_a_migration_is_concurrent_and_resumes_in_both_directions(large_tables, migration):
    migrated, results = definitions(), []

    with statements() as seen:
        for step in (migration.restore, migration.shrink):
            for changes in range(1, 20):
                with suppress(Interrupted), connection.execute_wrapper(Interruption(changes)):
                    run(step)
                    break
            run(step)
            results.append(definitions())

    assert results[0] != migrated == results[1]
    changes = [sql for sql, _ in seen if sql.startswith("CREATE") and "_like" not in sql]
    assert changes and all("CONCURRENTLY" in sql for sql in changes)


def test_the_invalid_index_of_a_failed_build_is_built_again(large_tables):
    tasks = OnlineIndexes(connection, "orbit_task")
    try:
        with pytest.raises(IntegrityError):
            tasks.create("example", "(queue_id)", unique=True)

        tasks.create("example", "(queue_id)")

        assert f.rows_of("pg_index", "indexrelid = 'example'::regclass")[0].indisvalid
    finally:
        tasks.drop("example")


def test_dropping_the_constraint_gives_way_to_a_transaction_and_tries_again(used_tables, monkeypatch):
    with closing(connection.copy()) as other:
        other.set_autocommit(False)
        other.cursor().execute(f"SELECT FROM {OF_OUTBOX.ENTRIES}")
        clock = Mock(monotonic=lambda: 0, sleep=Mock(side_effect=lambda _: other.rollback()))
        monkeypatch.setattr("orbit_sdk.contract.schema_changes.time", clock)
        monkeypatch.setattr(_waits, "LOCK_TIMEOUT_MS", 10)
        monkeypatch.setattr(connections["default"], "execute_wrappers", [])
        app = apps.get_app_config("orbit_outbox")
        pre_migrate.send(app, app_config=app, using="default", plan=[], verbosity=0)

        OF_OUTBOX.alter_entries(connection, f"DROP CONSTRAINT IF EXISTS {OF_OUTBOX.DIGEST_CONSTRAINT}")

    assert clock.sleep.called


@pytest.mark.parametrize("migration", [OF_TASKS, OF_OUTBOX], ids=["tasks", "outbox"])
def test_small_tables_are_migrated_during_a_report_on_another_table(used_tables, migration):
    migrated = definitions()
    with connect(engine.postgres_admin_url(connection.settings_dict["NAME"])) as report, report.transaction():
        report.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        report.execute("SELECT count(*) FROM orbit.django_session")

        run(migration.restore)
        run(migration.shrink)

    assert definitions() == migrated


@pytest.mark.parametrize("is_small", [False, True], ids=["a report", "a writer of a small table"])
def test_a_build_names_the_transaction_that_it_waits_for(used_tables, monkeypatch, is_small):
    monkeypatch.setattr(schema_changes, "SMALL_TABLE_BYTES", 2**40 if is_small else 0)
    monkeypatch.setattr(schema_changes, "LOCK_TIMEOUT_MS", 10)
    tasks, lines = OnlineIndexes(connection, "orbit_task"), []
    with connect(engine.postgres_admin_url(connection.settings_dict["NAME"])) as other:
        other.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        (pid,) = other.execute("SELECT pg_backend_pid()").fetchone()
        if is_small:
            other.execute("LOCK orbit.orbit_task IN ROW EXCLUSIVE MODE")

        def end_if_named(line):
            lines.append(line)
            if f"process {pid}," in line:
                other.execute("ROLLBACK")

        try:
            with connection.long_statements(), connection.execute_wrapper(WaitReporter(end_if_named)):
                tasks.create("example", "(queue_id)")
            assert "example" in definitions()
        finally:
            tasks.drop("example")

    assert any(f"is waiting for the transaction of PostgreSQL process {pid}, user " in line for line in lines)
