"""Rewords column comments. It copies no table and blocks no writes."""

from django.db import migrations

from tasks_app.databases.column_comments import AlterColumnComments

COMMENTS = {
    "workersession": {
        "namespace": "the namespace that it belongs to",
        "credential_id": "the credential that opened it; no other can resume it",
        "worker_name": "the name that the worker announced, for display",
        "sdk": "the SDK that the worker announced",
        "capacity": "maximum number of attempts at once; 0: paused by the worker",
        "resource_keys": "whether the worker accepts tasks with a resource key",
        "steps": "whether the worker supports recorded steps",
        "normal_reserved_slots": "under STRICT, slots that priorities above 0 cannot use",
        "draining": "whether the worker has asked for no more tasks",
        "drain_requested_at": "when an operator asked the worker to drain; cleared by the next hello",
        "node_id": "the node of the latest connection",
        "connection_id": "the current connection; NULL: disconnected",
        "opened_at": "time of the first hello, in microseconds since the epoch",
        "connected_at": "time of the latest hello",
        "seen_at": "when the node last confirmed the connection",
    },
}


class Migration(migrations.Migration):
    dependencies = [("workers_app", "0003_sessions_that_know_steps")]

    operations = [AlterColumnComments(COMMENTS)]
