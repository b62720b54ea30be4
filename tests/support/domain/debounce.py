"""Submits debounced tasks."""

from typing import Any

from tasks_app.rules.submission_request import Debounce
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant

MINUTE = Debounce("k", 60_000)


def debounced(tenant: Tenant, debounce: Debounce = MINUTE, **fields: Any) -> str:
    return f.submit(tenant, debounce=debounce, **fields)


def ready(tenant: Tenant, debounce: Debounce = MINUTE, **fields: Any) -> str:
    """A debounced task whose wait is over."""
    task_id = debounced(tenant, debounce, **fields)
    f.due(task_id, seconds_ago=0)
    f.sweep()
    return task_id


def successors(*task_ids: str) -> list[str | None]:
    return [f.row(task_id).superseded_by for task_id in task_ids]
