"""Confirms bulk operations."""

from typing import Any

from django.test import Client

from tasks_app.domain.operators import bulk
from tasks_app.models import BulkVerb, Task
from tests.admin.world import BOSS, url


def confirm(action: BulkVerb, *seen: Task) -> str:
    return bulk.confirm(BOSS, action, {one.task_id: one.revision for one in seen}, key="k", reason="r")


def confirmation(action: str = "replay", query: str = "?attention=DEAD") -> str:
    return url("bulk", action) + query


def drawn(client: Client, address: str) -> dict[str, Any]:
    """What the form of the confirmation page would send."""
    return {"drawn": client.get(address).context["form"].initial["drawn"], "reason": "mended", "priority": ""}


def kept(client: Client, address: str, **form: Any) -> str:
    response = client.post(address, {**drawn(client, address), **form})
    assert response.status_code == 302, response.content
    return response["Location"]
