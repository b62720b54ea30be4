"""Fills in the form that submits a task."""

from typing import Any

from django.test import Client

from tests.tasks_app.admin.world import TASKS, World

PAGE = f"{TASKS}do/submit/"


def filled(client: Client, world: World, **entered: str) -> dict[str, Any]:
    key = client.get(PAGE).context["form"]["key"].value()
    return {"key": key, "queue": world.tenant.queue_id, "handler": "mail.send", "retry": "NEVER", **entered}
