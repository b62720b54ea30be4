"""Confirms and runs bulk operations."""

import re
from typing import Any

from django.test import Client

from tasks_app.domain.operators import bulk
from tasks_app.models import BulkOperation, BulkVerb, Task
from tests.support.waiting import eventually
from tests.tasks_app.admin.world import BOSS, url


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


def button(client: Client, address: str) -> dict[str, str]:
    """What the Stop or Resume button of an operation's page would send."""
    page = client.get(address).content.decode()
    return dict(re.findall(r'name="(seen|stop)"(?: value="(\w*)")?', page))


def run_operations() -> None:
    """Does a node's work until no operation is running."""

    def is_idle() -> bool:
        bulk.run_step()
        return not BulkOperation.objects.filter(BulkOperation.IS_RUNNING).exists()

    eventually(is_idle)


def finished(client: Client, address: str) -> Any:
    """An operation's page after a node has run it."""
    run_operations()
    return client.get(address)
