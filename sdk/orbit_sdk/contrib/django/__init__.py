"""Orbit in a Django project: tasks that are committed together with the project's own data.

    INSTALLED_APPS = [..., "orbit_sdk.contrib.django"]
    TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {}}}

`manage.py migrate` creates the outbox table, and `manage.py orbit` runs the enqueued tasks.

The packages follow the path of a task: `defining`, `backend`, `outbox`, `relay`, `server`, `worker` and `results`.
Start with `backend`.

- The *main* backend is "default", or else the first OrbitBackend in TASKS.
- An outbox row's *destination* is the alias in TASKS whose relay sends it, or "" for the main backend.
- The server of the option NODE is *embedded* if `manage.py orbit` runs it. Its database is *derived* if it lies beside
  the project's, and is reached with the same settings.
- `own_statements()` puts a time limit on Orbit's own SQL, on connections that `guard_connections()` has prepared.
- `in_memory.orbit` is the simulated server of a test's `orbit_in_memory()`, and otherwise None.
"""

from typing import TYPE_CHECKING

# Django imports this package before its apps are ready.
lazy from orbit_sdk.contrib.django.backend import OrbitBackend
lazy from orbit_sdk.contrib.django.tasks.decorator import task

if TYPE_CHECKING:
    from orbit_sdk.contrib.django.tasks.task_types import AsyncTaskContext, Task, TaskContext, TaskResult
else:
    lazy from orbit_sdk.contrib.django.defining.context import OrbitTaskContext as AsyncTaskContext
    lazy from orbit_sdk.contrib.django.defining.context import OrbitTaskContext as TaskContext
    lazy from orbit_sdk.contrib.django.defining.task import OrbitTask as Task
    lazy from orbit_sdk.contrib.django.results.result import OrbitTaskResult as TaskResult

__all__ = ["AsyncTaskContext", "OrbitBackend", "Task", "TaskContext", "TaskResult", "task"]
