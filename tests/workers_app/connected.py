"""Sessions of workers that count as connected, without a server."""

import json
from typing import Any

from tasks_app import ids
from tests.tasks_app.factories import Tenant, now
from workers_app.models import WorkerSession


def connected_session(tenant: Tenant, **columns: Any) -> WorkerSession:
    at = now()
    defaults = {
        "session_id": ids.new_id(at),
        "connection_id": ids.new_id(at),
        "namespace_id": tenant.namespace_id,
        "credential_id": tenant.credential_id,
        "worker_name": "w",
        "node_id": "node",
        "capacity": 1,
        "queue_ids": json.dumps([tenant.queue_id]),
        "handlers": '[["h", "v1"]]',
        "resource_keys": True,
        **dict.fromkeys(("opened_at", "connected_at", "seen_at"), at),
    }
    return WorkerSession.objects.create(**defaults | columns)
