"""Makes a tenant whose history grows with the database, and whose unfinished work does not."""

import os
from collections.abc import Iterator
from contextlib import closing

from django.db import connection
from django.db.models import Model

from lifecycle_app.models import LifecycleTask, OperationIntent, StorageNode
from tasks_app import ids
from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.tenants import credentials
from tasks_app.models import Handler, Namespace, Queue, Task
from tasks_app.states import Action
from tests.support.databases import connect
from tests.tasks_app import factories
from tests.tasks_app.factories import Tenant

APPLICATION = "history"
COPIED_APPLICATION = "search"  # It has an eighth of the example week's tasks.


def with_history() -> Tenant:
    """Returns the tenant with a new credential. The first call copies another tenant's finished tasks."""
    queues = Queue.objects.filter(application__name=APPLICATION, name="main")
    if not queues.exists():
        factories.make_tenant(application=APPLICATION)
    queue = queues.get()
    wanted = {"namespace_id": queue.namespace_id, "actions": Action.values, "queue_ids": None}
    issued = run_transaction(lambda tx: credentials.issue_credential(tx, **wanted, actor=SYSTEM))
    principal = credentials.authenticate(issued.token)
    owners = (queue.application_id, queue.namespace_id, principal.policy, queue.pk, issued.credential_id)
    tenant = Tenant(*owners, issued.token, principal, ids.new_id(factories.now()))
    if not LifecycleTask.objects.filter(namespace_id=tenant.namespace_id).exists():
        _add_history(tenant)
    return tenant


def _add_history(tenant: Tenant) -> None:
    """Uses a connection of its own, because the server's has time limits."""
    statements = ["BEGIN", *_task_copies(tenant), *_download_copies(tenant), "COMMIT"]
    analyze = "ANALYZE TABLE" if connection.vendor == "mysql" else "ANALYZE"
    statements += [f"{analyze} {model._meta.db_table}" for model in (Task, LifecycleTask, OperationIntent)]
    if connection.vendor == "postgresql":
        statements.insert(0, "SET search_path = orbit")
    with closing(connect(os.environ["ORBIT_DATABASE_URL"])) as own_connection:
        for statement in statements:
            own_connection.cursor().execute(statement)


def _task_copies(tenant: Tenant) -> Iterator[str]:
    handler, _ = Handler.objects.get_or_create(namespace_id=tenant.namespace_id, handler="echo", handler_version="v1")
    copied = Namespace.objects.get(application__name=COPIED_APPLICATION)
    replaced = {
        "task_id": "CONCAT(SUBSTR(model.task_id, 1, 26), 'ffffff')",
        "reference": "NULL",
        "tags": "NULL",
        "namespace_id": f"'{tenant.namespace_id}'",
        "application_id": f"'{tenant.application_id}'",
        "queue_id": f"'{tenant.queue_id}'",
        "handler_ref": str(handler.pk),
        "dismissed_at": "CASE model.state WHEN 'FAILED' THEN model.finished_at END",
    }
    yield _copy(Task, replaced, f"orbit_task model WHERE namespace_id = '{copied.pk}' AND finished_at IS NOT NULL")


def _download_copies(tenant: Tenant) -> Iterator[str]:
    """Yields statements that add a complete download for each task, of one requester and one absent node."""
    node = StorageNode.objects.filter(connection_id=None).order_by("pk")[0]
    node.pk, node.namespace_id = tenant.queue_id, tenant.namespace_id
    node.save()
    intent = OperationIntent.objects.filter(task__status="COMPLETE")[:1].get()
    shared = {"namespace_id": f"'{tenant.namespace_id}'", "task_id": "new.task_id"}
    shared["gid"] = "ROW_NUMBER() OVER (ORDER BY new.task_id)"
    of_tenant = f"orbit_task new WHERE new.namespace_id = '{tenant.namespace_id}'"
    yield _copy(
        LifecycleTask,
        shared | {"storage_node_id": f"'{node.pk}'", "requester": "'ana'"},
        f"(SELECT * FROM orbit_lifecycle_task WHERE task_id = '{intent.task_id}' LIMIT 1) model, {of_tenant}",
    )
    yield _copy(
        OperationIntent,
        shared | {"intent_id": "new.task_id", "operation_id": "new.task_id"},
        f"(SELECT * FROM orbit_operation_intent WHERE intent_id = '{intent.pk}' LIMIT 1) model, {of_tenant}",
    )


def _copy(table: type[Model], replaced: dict[str, str], source: str) -> str:
    """Returns SQL that inserts the rows that `source` names `model`, with other values in some columns."""
    columns = [field.column for field in table._meta.concrete_fields if not field.generated]
    values = ", ".join(replaced.get(column, f"model.{column}") for column in columns)
    return f"INSERT INTO {table._meta.db_table} ({', '.join(columns)}) SELECT {values} FROM {source}"
