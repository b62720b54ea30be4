"""Opens and changes worker sessions in the database."""

from typing import Any

from msgspec.structs import replace

from tasks_app.contract.worker_frames import DeclaredHandler
from tests.tasks_app.factories import Tenant
from workers_app import sessions
from workers_app.models import WorkerSession
from workers_app.protocol.client_messages import Hello
from workers_app.sessions import OpenedSession

HANDLERS = (DeclaredHandler("h", "1"),)


def open_session(tenant: Tenant, *, connection_id: str = "c" * 32, **changes: Any) -> OpenedSession:
    hello = Hello(
        protocol=1, worker_name="w", capacity=4, queues=(tenant.queue_id,), handlers=HANDLERS, resource_keys=True
    )
    return sessions.open_session(
        tenant.principal, replace(hello, **changes), node_id="node", connection_id=connection_id
    )


def change(session_id: str, **columns: Any) -> None:
    WorkerSession.objects.filter(session_id=session_id).update(**columns)
