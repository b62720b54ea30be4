"""Orbit in a Django project: tasks that are committed together with the project's own data.

INSTALLED_APPS = [..., "orbit_sdk.contrib.django"]
TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {}}}

`manage.py migrate` creates the outbox table, and `manage.py orbit` runs the enqueued tasks.

The packages follow the path of a task: `defining`, `outbox`, `server`, `worker` and `results`. Start with `backend.py`.
"""

from pkgutil import resolve_name
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from orbit_sdk.contrib.django.backend import OrbitBackend as OrbitBackend
    from orbit_sdk.contrib.django.decorator import task as task
    from orbit_sdk.contrib.django.task_types import Task as Task
    from orbit_sdk.contrib.django.task_types import TaskContext as TaskContext
    from orbit_sdk.contrib.django.task_types import TaskResult as TaskResult
else:
    _EXPORTS = {
        "OrbitBackend": "backend:OrbitBackend",
        "task": "decorator:task",
        "Task": "defining.task:OrbitTask",
        "TaskContext": "defining.context:OrbitTaskContext",
        "TaskResult": "results.result:OrbitTaskResult",
    }

    def __getattr__(name: str) -> object:
        """Import a name on first use, because Django imports this package before its apps are ready."""
        if name not in _EXPORTS:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return resolve_name(f"{__name__}.{_EXPORTS[name]}")
