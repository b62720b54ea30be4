"""On PostgreSQL, removes the index entries that no query needs, while the tables stay in use.

The models do not show this, because MySQL has no partial indexes. See docs/internals/decisions/index-size.md.
"""

from django.apps.registry import Apps
from django.db import migrations, router
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.base.schema import BaseDatabaseSchemaEditor

from orbit_sdk.contract.schema_changes import OnlineIndexes

ENTRIES = "orbit_outbox_outboxentry"
# The columns and the condition of each. A test of a column that is never NULL keeps other queries out of the index.
PARTIAL = {
    "orbit_outbox_urgent": (
        "(state, destination, priority DESC, next_attempt_at, id)",
        "destination IS NOT NULL AND next_attempt_at IS NOT NULL AND state <> 'SENT'",
    ),
    "orbit_outbox_by_key": (
        "(state, destination, fairness_hash, next_attempt_at, id)",
        "fairness_hash IS NOT NULL AND state <> 'SENT'",
    ),
    "orbit_outbox_burst": ("(burst, destination, state, id)", "burst IS NOT NULL"),
}
# The table, the column and Django's hash of both, for each second index that Django added for LIKE.
FOR_LIKE = [
    (ENTRIES, "key_digest", "00453eba"),
    ("orbit_outbox_outboxcommand", "reference", "acf3d13c"),
    ("orbit_outbox_completionrecord", "key", "acd12353"),
]
DIGEST_CONSTRAINT = f"{ENTRIES}_key_digest_key"


def shrink(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    tables = postgresql_tables(apps, schema_editor.connection)
    if entries := tables.get(ENTRIES):
        for name, (columns, condition) in PARTIAL.items():
            entries.replace(name, f"{columns} WHERE {condition}")
        # This serves both equality and prefixes in any collation, but a constraint cannot have an operator class.
        entries.create("orbit_outbox_digest", "(key_digest varchar_pattern_ops)", unique=True)
        alter_entries(schema_editor.connection, f"DROP CONSTRAINT IF EXISTS {DIGEST_CONSTRAINT}")
    for table, column, digest in FOR_LIKE:
        if table in tables:
            tables[table].drop(f"{table}_{column}_{digest}_like")


def restore(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    connection = schema_editor.connection
    tables = postgresql_tables(apps, connection)
    for table, column, digest in FOR_LIKE:
        if table in tables:
            tables[table].create(f"{table}_{column}_{digest}_like", f"({column} varchar_pattern_ops)")
    if entries := tables.get(ENTRIES):
        entries.create(DIGEST_CONSTRAINT, "(key_digest)", unique=True)
        with connection.cursor() as cursor:
            is_only_an_index = connection.introspection.get_constraints(cursor, ENTRIES)[DIGEST_CONSTRAINT]["index"]
        if is_only_an_index:
            alter_entries(connection, f"ADD UNIQUE USING INDEX {DIGEST_CONSTRAINT}")
        entries.drop("orbit_outbox_digest")
        for name, (columns, _) in PARTIAL.items():
            entries.replace(name, columns)


def postgresql_tables(apps: Apps, connection: BaseDatabaseWrapper) -> dict[str, OnlineIndexes]:
    """The app's tables that the project's routers put in this database."""
    if connection.vendor != "postgresql":
        return {}
    models = apps.get_app_config("orbit_outbox").get_models()
    tables = [model._meta.db_table for model in models if router.allow_migrate_model(connection.alias, model)]
    return {table: OnlineIndexes(connection, table) for table in tables}


def alter_entries(connection: BaseDatabaseWrapper, change: str) -> None:
    """Make a change that reads no rows. `_waits` makes it give way to queries."""
    with connection.cursor() as cursor:
        cursor.execute(f"ALTER TABLE {ENTRIES} {change}")


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("orbit_outbox", "0012_queue_in_fairness_hash")]

    operations = [migrations.RunPython(shrink, restore, hints={"model_name": "outboxentry"})]
