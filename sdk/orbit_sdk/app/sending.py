"""Sends a task or a flow of an App: directly, or through the outbox of a Django project."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from orbit_sdk.app.handles import TaskHandle
from orbit_sdk.errors import IdempotencyConflict, OrbitError
from orbit_sdk.models.tasks import SubmitTask

if TYPE_CHECKING:
    from orbit_sdk.app.app import App


def send(app: App, key: str | None, task: SubmitTask, *, earlier_form: Callable[[], SubmitTask]) -> TaskHandle[Any]:
    """Send `task`. `earlier_form` builds what earlier releases sent for the same call, which `key` may stand for."""
    submit: Callable[[SubmitTask], TaskHandle[Any]]
    conflict: type[OrbitError]
    if app.config.outbox:
        from orbit_sdk.contrib.django.handles import OutboxHandle
        from orbit_sdk.contrib.django.outbox import OutboxConflict

        submit, conflict = lambda one: OutboxHandle(app, key, one), OutboxConflict
    else:
        submit, conflict = lambda one: app._submit(key, one), IdempotencyConflict
    try:
        return submit(task)
    except conflict:
        # The key is taken, so this creates nothing: it finds the existing task, or raises the conflict again.
        return submit(earlier_form())
