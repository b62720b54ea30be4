"""Opens and changes worker sessions in the database."""

from dataclasses import replace
from typing import Any

from tests.tasks_app.factories import Tenant
from workers_app import sessions
from workers_app.models import WorkerSession
from workers_app.protocol.client_messages import Capability, Hello
from workers_app.sessions import OpenedSession


def open_session(tenant: Tenant, *, connection_id: str = "c" * 32, **changes: Any) -> OpenedSession:
    hello = Hello("w", 4, (tenant.queue_id,), (Capability("h", "1"),), True, 0, session_id=None, sdk=None)
    return sessions.open_session(
        tenant.principal, replace(hello, **changes), node_id="node", connection_id=connection_id
    )


def change(session_id: str, **columns: Any) -> None:
    WorkerSession.objects.filter(session_id=session_id).update(**columns)
