"""`django.tasks` where Django has it (6.0 and later), else the backport `django-tasks`.

Two libraries with the same contract and different types, so that to a type checker all of this is Any.
"""

from importlib import import_module
from typing import Any

from django.core.exceptions import ImproperlyConfigured

try:
    package = "django.tasks"
    _tasks: Any = import_module(package)
except ModuleNotFoundError:
    package = "django_tasks"
    try:
        _tasks = import_module(package)
    except ModuleNotFoundError:
        raise ImproperlyConfigured("Django before 6.0 has no tasks of its own: pip install django-tasks") from None

_base: Any = import_module(f"{package}.base")
_exceptions: Any = import_module(f"{package}.exceptions")
_signals: Any = import_module(f"{package}.signals")

BaseTaskBackend: Any = import_module(f"{package}.backends.base").BaseTaskBackend
Task: Any = _base.Task
TaskContext: Any = _base.TaskContext
TaskError: Any = _base.TaskError
TaskResult: Any = _base.TaskResult
TaskResultStatus: Any = _base.TaskResultStatus
InvalidTaskError: Any = getattr(_exceptions, "InvalidTask", None) or _exceptions.InvalidTaskError
TaskResultDoesNotExist: Any = _exceptions.TaskResultDoesNotExist
task_backends: Any = _tasks.task_backends
task_enqueued: Any = _signals.task_enqueued
task_started: Any = _signals.task_started
task_finished: Any = _signals.task_finished
