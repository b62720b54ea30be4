"""Turns the tasks of a Django project into handlers of a worker: those of `TASKS`, and those of an `App`."""

import sys
from collections.abc import Callable
from typing import Any

from django.apps import apps
from django.utils import timezone
from django.utils.module_loading import autodiscover_modules

from orbit_sdk.app import App
from orbit_sdk.contrib.django import compat
from orbit_sdk.contrib.django.backend import VERSION, OrbitBackend, class_path, is_payload, worker_ids
from orbit_sdk.contrib.django.compat import TaskResultStatus, task_backends
from orbit_sdk.errors import ConfigError
from orbit_sdk.worker.context import Context
from orbit_sdk.worker.handlers import Handlers
from orbit_sdk.worker.outcomes import Fail, HandlerExit, cut_traceback


class ProjectTasks:
    """What the `tasks` modules of the installed apps define: tasks of the backend `alias`, and Apps.

    Raises ConfigError if that is no OrbitBackend.
    """

    def __init__(self, alias: str = "default") -> None:
        self.backend = orbit_backend(alias)
        autodiscover_modules("tasks")
        self.tasks = {path: task for (known, path), task in OrbitBackend.known_tasks.items() if known == alias}
        modules = {f"{app.name}.tasks" for app in apps.get_app_configs()}
        modules.update(task.func.__module__ for task in self.tasks.values())
        defined = [value for name in modules if name in sys.modules for value in vars(sys.modules[name]).values()]
        self._apps = {id(value): value for value in defined if isinstance(value, App)}

    @property
    def queues(self) -> list[str]:
        """The queues of the backend, of its tasks and of the Apps."""
        found = {*self.backend.queues, *(task.queue_name for task in self.tasks.values())}
        return sorted(found.union(*(app.queue_names for app in self._apps.values())))

    @property
    def follow_settled(self) -> bool:
        return any(task.on_settled is not None for task in self.tasks.values())

    def register(self, handlers: Handlers) -> None:
        """Give `handlers` every task. Raises ConfigError."""
        if not self.tasks and not self._apps:
            raise ConfigError("this project has no tasks yet: write one in a module `tasks` of an installed app")
        for path, task in self.tasks.items():
            handlers.add(_handler(task, self.backend.alias), name=path, version=VERSION)
        for app in self._apps.values():
            app.register(handlers)


def orbit_backend(alias: str) -> OrbitBackend:
    """Raises ConfigError if it is another kind of backend."""
    backend = task_backends[alias]
    if not isinstance(backend, OrbitBackend):
        raise ConfigError(f"TASKS[{alias!r}] is not an OrbitBackend")
    return backend


def _handler(task: Any, alias: str) -> Callable[[Context, Any], Any]:
    """A task's function as a handler, with the signals that Django expects."""

    def run(ctx: Context, payload: Any) -> Any:
        if not is_payload(payload):
            raise Fail("INVALID_PAYLOAD", 'the payload must be {"id": …, "args": […], "kwargs": {…}, "priority": …}')
        backend: OrbitBackend = task_backends[alias]
        args, kwargs, now = payload["args"], payload["kwargs"], timezone.now()
        result = backend._result(task.using(priority=payload["priority"]), payload["id"], args=args, kwargs=kwargs)
        result.metadata.update(orbit_state="RUNNING", priority=ctx.priority, task_id=ctx.task.task_id)
        result._set(status=TaskResultStatus.RUNNING, started_at=now, last_attempted_at=now)
        result.worker_ids.extend(worker_ids(ctx.attempt))
        compat.task_started.send(type(backend), task_result=result)
        try:
            context = [compat.TaskContext(task_result=result)] if task.takes_context else []
            value = task.call(*context, *args, **kwargs)
        except HandlerExit:
            raise
        except Exception as error:
            path, trace = class_path(type(error)), cut_traceback(error)
            result.errors.append(compat.TaskError(exception_class_path=path, traceback=trace))
            result._set(status=TaskResultStatus.FAILED, finished_at=timezone.now())
            compat.task_finished.send(type(backend), task_result=result)
            details = {"exception_class": path, "traceback": trace}
            raise Fail(type(error).__name__, str(error), details=details, retryable=True) from error
        result._set(status=TaskResultStatus.SUCCESSFUL, finished_at=timezone.now(), _return_value=value)
        compat.task_finished.send(type(backend), task_result=result)
        return value

    return run
