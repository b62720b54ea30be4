"""Restricts an operator to one application."""

from typing import Any

from django.core.cache import cache

from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.operators import rights
from tests.tasks_app.admin.world import World


def tied(client: Any, world: World) -> Any:
    rights.restrict_to_applications(
        client.user.pk, client.user.username, frozenset({world.tenant.application_id}), actor=SYSTEM
    )
    cache.clear()
    return client
