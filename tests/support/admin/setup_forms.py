"""Fills in the forms that set up a tenant."""

from typing import Any

from django.test import Client

from tests.tasks_app.admin.world import World, url


def add_page(model: str) -> str:
    return url(f"{model}_create", "add")


def untouched_form(client: Client, page: str) -> dict[str, Any]:
    """What a browser submits if the user changes nothing."""
    return {field.html_name: field.value() for field in client.get(page).context["form"] if field.value() is not None}


def add(client: Client, model: str, **entered: Any) -> Any:
    return client.post(add_page(model), untouched_form(client, add_page(model)) | entered)


def owners(world: World) -> dict[str, str]:
    return {"application": world.tenant.application_id, "namespace": world.tenant.namespace_id}
