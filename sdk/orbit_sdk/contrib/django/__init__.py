"""Orbit in a Django project: tasks that are committed together with the project's own data.

INSTALLED_APPS = [..., "orbit_sdk.contrib.django"]
TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {}}}

`manage.py migrate` creates the outbox table, and `manage.py orbit` runs the enqueued tasks.

The packages follow the path of a task: `defining`, `outbox`, `server`, `worker` and `results`. Start with `backend.py`.
"""

from typing import Any


def __getattr__(name: str) -> Any:
    """Import `OrbitBackend` and `task` on first use, because Django imports this package before its apps are ready."""
    if name == "OrbitBackend":
        from orbit_sdk.contrib.django.backend import OrbitBackend

        return OrbitBackend
    if name == "task":
        from orbit_sdk.contrib.django.defining.decorator import task

        return task
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
