"""Fills in the forms that add and edit a plan."""

from typing import Any

from tasks_app.domain.plans import plans
from tasks_app.models import Plan
from tests.tasks_app.admin.world import World, address

ADD, PREVIEW = "/admin/tasks_app/plan/do/add/", "/admin/tasks_app/plan/preview/"


def as_rendered(client: Any, page: str) -> dict[str, Any]:
    """What a browser sends if the operator changes nothing."""
    values = {field.name: field.value() for field in client.get(page).context["form"]}
    return {name: "" if value is None else str(value).replace("\n", "\r\n") for name, value in values.items()}


def add(client: Any, world: World, **entered: str) -> Any:
    usual = {"name": "nightly", "queue": world.tenant.queue_id, "handler": "report", "cron": "0 3 * * *"}
    return client.post(ADD, as_rendered(client, ADD) | usual | entered)


def edit(client: Any, plan: Plan, **entered: str) -> Any:
    page = address("plan.edit", plan)
    return client.post(page, as_rendered(client, page) | entered)


def active(plan: Plan) -> Any:
    plan.refresh_from_db()
    return plans.active_definition(plan)
