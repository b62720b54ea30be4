"""An operator's actions on a task that has ended without success."""

import uuid
from typing import Any

from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.controls import replays
from tests.tasks_app import factories as f


def replay(tenant: f.Tenant, task: f.Task, **options: Any) -> str:
    return replays.replay(tenant.principal, f.id_of(task), key=uuid.uuid4().hex, **options).task_id


def undo(tenant: f.Tenant, task: f.Task) -> None:
    replays.undo(tenant.principal, f.id_of(task), actor=SYSTEM)


def dismiss(tenant: f.Tenant, task: f.Task) -> None:
    replays.dismiss(tenant.principal, f.id_of(task), revision=f.row(task).revision, reason="not needed", actor=SYSTEM)
