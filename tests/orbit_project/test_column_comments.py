"""The migrations that reword column comments copy no table and block no writes."""

import pytest
from django.apps import apps
from django.db import connection
from django.db.migrations import Migration
from django.db.migrations.loader import MigrationLoader
from django.test.utils import CaptureQueriesContext

pytestmark = [pytest.mark.each_engine, pytest.mark.django_db(transaction=True)]

MIGRATIONS = [
    ("tasks_app", "0047_plain_comments"),
    ("workers_app", "0004_plain_comments"),
    ("lifecycle_app", "0003_plain_comments"),
]
# Neither of these two lock modes blocks writes. The catalog `pg_description` stores the comments.
STRONGER_LOCKS = (
    "SELECT relation::regclass::text, mode FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'relation'"
    " AND relation <> 'pg_description'::regclass AND mode NOT IN ('AccessShareLock', 'ShareUpdateExclusiveLock')"
)


@pytest.mark.parametrize("key", MIGRATIONS, ids=lambda key: key[0])
def test_rewording_comments_copies_no_table_and_blocks_no_writes(key: tuple[str, str]) -> None:
    loader = MigrationLoader(None)
    (rewording,), state = loader.graph.nodes[key].operations, loader.project_state()
    # Later migrations have dropped or reworded some of the columns, so the remaining ones get their current comments.
    comments = {
        name: {field: model.fields[field].db_comment for field in fields if field in model.fields}
        for name, fields in rewording.comments.items()
        if (model := state.models.get((key[0], name)))
    }
    migration = Migration(key[1], key[0])
    migration.operations = [type(rewording)(comments)]

    with connection.schema_editor() as editor:
        with CaptureQueriesContext(connection) as queries:
            migration.unapply(state.clone(), editor)
            migration.apply(state, editor)
        statements = [query["sql"] for query in queries]

        if connection.vendor == "postgresql":
            kinds = {sql.partition(' "')[0] for sql in statements}
            assert kinds == {"SAVEPOINT", "COMMENT ON COLUMN", "RELEASE SAVEPOINT"}
            with connection.cursor() as cursor:
                cursor.execute(STRONGER_LOCKS)
                assert cursor.fetchall() == []
        else:
            assert statements == []


@pytest.mark.postgresql_only("the other engines keep their first comments, or have none")
def test_the_migrated_tables_have_the_comments_of_the_models() -> None:
    models = [model for app_label, _ in MIGRATIONS for model in apps.get_app_config(app_label).get_models()]
    with connection.cursor() as cursor:
        for model in models:
            columns = connection.introspection.get_table_description(cursor, model._meta.db_table)
            expected = {field.column: field.db_comment for field in model._meta.concrete_fields}
            assert {column.name: column.comment for column in columns} == expected
