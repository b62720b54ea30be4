"""On PostgreSQL, takes finished tasks and routine audit entries out of indexes, without blocking the tables."""

from django.apps.registry import Apps
from django.db import migrations
from django.db.backends.base.schema import BaseDatabaseSchemaEditor

from tasks_app.contract.schema_changes import OnlineIndexes

IN_ORDER = "lane, handler_ref, tier, dispatch_at, available_at, task_id"
TO_CLAIM = f"(queue_id, state, {IN_ORDER}) WHERE dispatch_at IS NOT NULL"
OF_KEY = f"(queue_id, state, fairness_key, {IN_ORDER}) WHERE available_at <> -1"
NOT_READY = "(queue_id IS NOT NULL AND state <> 'READY')"
OF_KIND = "(actor_kind, audit_id)"


def shrink(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    if schema_editor.connection.vendor != "postgresql":
        return
    tasks = OnlineIndexes(schema_editor.connection, "orbit_task")
    tasks.create("task_in_state", f"(queue_id, state, fairness_key, lane) WHERE abs(lane) <> -1 OR {NOT_READY}")
    tasks.replace("task_to_claim", f"{TO_CLAIM} AND state = ANY ('{{READY,RESERVED,RUNNING,SCHEDULED,UNKNOWN}}')")
    tasks.replace("task_of_fairness_key", f"{OF_KEY} AND (state = 'READY' OR fairness_key IS NOT NULL)")
    audit = OnlineIndexes(schema_editor.connection, "orbit_audit_entry")
    audit.replace("audit_of_kind", f"{OF_KIND} WHERE actor_kind = ANY ('{{COMMAND,USER}}')")


def restore(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    if schema_editor.connection.vendor != "postgresql":
        return
    tasks = OnlineIndexes(schema_editor.connection, "orbit_task")
    tasks.replace("task_of_fairness_key", f"{OF_KEY} OR {NOT_READY}")
    tasks.replace("task_to_claim", TO_CLAIM)
    tasks.drop("task_in_state")
    audit = OnlineIndexes(schema_editor.connection, "orbit_audit_entry")
    audit.replace("audit_of_kind", OF_KIND)


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("tasks_app", "0033_namespace_outbox")]

    operations = [migrations.RunPython(shrink, restore)]
