"""Registers the system checks by which `manage.py check` finds a wrong set-up."""

from collections.abc import Iterator
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Error, register


@register
def check_tasks(app_configs: Any, **kwargs: Any) -> Iterator[CheckMessage]:
    """The options of every OrbitBackend, and the tasks that `on_settled` names."""
    for backend in _backends():
        from orbit_sdk.contrib.django.backend import known_task
        from orbit_sdk.contrib.django.compat import package
        from orbit_sdk.contrib.django.task_worker import ProjectTasks

        if package == "django_tasks" and not apps.is_installed(package):
            yield from backend.check()  # else Django's own check, or the package's, does this
        for path, task in ProjectTasks(backend.alias).tasks.items():
            if isinstance(task.on_settled, str) and known_task(task.on_settled) is None:
                yield Error(f"{path}: on_settled names no task: {task.on_settled!r}", id="orbit_sdk.E002")


@register(deploy=True)
def check_connections(app_configs: Any, **kwargs: Any) -> Iterator[CheckMessage]:
    """Check that there are credentials. Only for deployments: development and tests need none."""
    for backend in _backends():
        yield from backend.check_connection()


def _backends() -> list[Any]:
    if not getattr(settings, "TASKS", None):
        return []  # the outbox alone
    from orbit_sdk.contrib.django.backend import OrbitBackend
    from orbit_sdk.contrib.django.compat import task_backends

    return [backend for alias in settings.TASKS if isinstance(backend := task_backends[alias], OrbitBackend)]
