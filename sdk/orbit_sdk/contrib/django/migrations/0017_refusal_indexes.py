"""On PostgreSQL, indexes the refused entries that periodic jobs look for, while the table stays in use.

The models do not show this, because MySQL has no partial indexes. See docs/internals/decisions/index-size.md.
"""

from django.apps.registry import Apps
from django.db import migrations
from django.db.backends.base.schema import BaseDatabaseSchemaEditor

from orbit_sdk.contract.schema_changes import OnlineIndexes

ENTRIES = "orbit_outbox_outboxentry"
CONDITIONS = {
    "orbit_outbox_refused": "state = 'REFUSED' AND error_code <> 'CANCELED'",
    "orbit_outbox_failed": "state = 'REFUSED' AND superseded_by IS NULL",
}


def create(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    if schema_editor.connection.vendor == "postgresql":
        entries = OnlineIndexes(schema_editor.connection, ENTRIES)
        for name, condition in CONDITIONS.items():
            entries.create(name, f"(destination, updated_at) WHERE {condition}")


def drop(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    if schema_editor.connection.vendor == "postgresql":
        entries = OnlineIndexes(schema_editor.connection, ENTRIES)
        for name in CONDITIONS:
            entries.drop(name)


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("orbit_outbox", "0016_outboxplace")]

    operations = [migrations.RunPython(create, drop, hints={"model_name": "outboxentry"})]
