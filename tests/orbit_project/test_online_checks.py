"""The migration that adds CHECK constraints to tables in use can be repeated, and lets PostgreSQL keep writing."""

import pytest
from django.db import IntegrityError, connection
from django.db.migrations.loader import MigrationLoader
from django.test.utils import CaptureQueriesContext

from tasks_app.migrations import _online_checks
from tasks_app.models import SequencePlace, TaskTag
from tests.support import engine
from tests.support.domain.valid_rows import insert
from tests.tasks_app import factories as f

pytestmark = [pytest.mark.each_engine, pytest.mark.django_db(transaction=True)]
KEY = ("tasks_app", "0048_sequence_tag_failure_checks")


def migrate(*, backwards=False, operations=None):
    loader = MigrationLoader(None)
    migration = loader.graph.nodes[KEY]
    # SQLite rebuilds a table from this state, so the state must have the columns that later migrations have added.
    state = loader.project_state()
    # A later migration has dropped the table of failures.
    migration.operations = [operation for operation in migration.operations if operation.model_name != "failure"]
    for operation in migration.operations:
        state.remove_constraint("tasks_app", operation.model_name, operation.constraint.name)
    migration.operations = migration.operations[:operations]
    with connection.schema_editor(atomic=False) as editor:
        (migration.unapply if backwards else migration.apply)(state, editor)


def test_an_interrupted_run_is_finished_and_keeps_the_rows():
    migrate(backwards=True)
    tenant = f.make_tenant()
    for _ in range(2):
        f.submit(tenant, sequence_key="ledger", tags=("mailing",))

    migrate(operations=4)
    migrate()

    assert (TaskTag.objects.count(), SequencePlace.objects.count()) == (2, 2)
    for model, row in [(TaskTag, {"tag": ""}), (SequencePlace, {"position": 0})]:
        with pytest.raises(IntegrityError):
            insert(model, row)


@pytest.mark.postgresql_only("the other engines copy the table")
def test_rows_are_checked_apart_from_the_statement_that_blocks_writes():
    migrate(backwards=True)

    with CaptureQueriesContext(connection) as queries:
        migrate()

    additions = [query["sql"] for query in queries if "ADD CONSTRAINT" in query["sql"]]
    assert additions and all(sql.endswith("NOT VALID") for sql in additions)
    with connection.cursor() as cursor:
        cursor.execute("SELECT conname FROM pg_constraint WHERE NOT convalidated")
        assert cursor.fetchall() == []


@pytest.mark.skipif(engine.chosen_engine() == engine.POSTGRESQL, reason="PostgreSQL copies no table")
def test_a_large_table_is_not_copied(monkeypatch, caplog):
    migrate(backwards=True)
    f.submit(f.make_tenant(), tags=("mailing", "orders"))

    with monkeypatch.context() as patches, CaptureQueriesContext(connection) as queries:
        patches.setattr(_online_checks, "COPIED_ROWS_MAX", 1)
        migrate()

    changes = [query["sql"] for query in queries if query["sql"].startswith(("ALTER", "CREATE", "DROP"))]
    assert any("orbit_sequence_place" in sql for sql in changes)
    assert not any("orbit_task_tag" in sql for sql in changes)
    assert "orbit_task_tag stays without the constraint task_tag_not_empty" in caplog.text
    migrate(backwards=True)
    migrate()
