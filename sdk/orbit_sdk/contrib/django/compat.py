"""Imports `django.tasks` on Django 6.0 and later, and otherwise the backport `django-tasks`.

The two libraries have the same API, so a type checker sees Django's types, whichever is installed. A project
on Django 6 may use both, because packages such as Wagtail import the backport. Orbit's exceptions then derive from the
classes of both libraries.
"""

from importlib import import_module
from importlib.util import find_spec
from types import GenericAlias
from typing import TYPE_CHECKING, Any

from django.core.exceptions import ImproperlyConfigured

BACKPORT = "django_tasks"

try:
    package = "django.tasks"
    _tasks: Any = import_module(package)
except ModuleNotFoundError:
    package = BACKPORT
    try:
        _tasks = import_module(package)
    except ModuleNotFoundError:
        raise ImproperlyConfigured("Django before 6.0 needs the tasks backport: pip install django-tasks") from None

_base: Any = import_module(f"{package}.base")
_exceptions: Any = import_module(f"{package}.exceptions")
_signals: Any = import_module(f"{package}.signals")
_has_both = package != BACKPORT and find_spec(BACKPORT) is not None
_backport_exceptions: Any = import_module(f"{BACKPORT}.exceptions") if _has_both else None


def _exception(name: str, own: Any) -> Any:
    """Return a class that `except` clauses written for either library catch. `name` is the backport's name for it."""
    backport_class = getattr(_backport_exceptions, name, None)
    if backport_class is None or issubclass(own, backport_class):
        return own
    return type(name, (own, backport_class), {"__module__": __name__, "__doc__": own.__doc__})


# Django and the backport have different names for this class.
_InvalidTask: Any = getattr(_exceptions, "InvalidTask", None) or _exceptions.InvalidTaskError
InvalidTaskError: Any = _exception("InvalidTaskError", _InvalidTask)
TaskResultDoesNotExist: Any = _exception("TaskResultDoesNotExist", _exceptions.TaskResultDoesNotExist)
TaskResultMismatch: Any = _exception("TaskResultMismatch", _exceptions.TaskResultMismatch)
task_enqueued: Any = _signals.task_enqueued
task_started: Any = _signals.task_started
task_finished: Any = _signals.task_finished

if TYPE_CHECKING:
    from django.tasks import base
    from django.tasks import task_backends as task_backends
    from django.tasks.backends.base import BaseTaskBackend as _Backend
    from django.tasks.base import Task as Task
    from django.tasks.base import TaskError as TaskError
    from django.tasks.base import TaskResultStatus as TaskResultStatus

    DjangoBackend = _Backend
    DjangoTask = Task[..., Any]  # a task with any signature, for annotations; `isinstance` needs `Task`
    TaskContext = base.TaskContext[..., Any]
    TaskResult = base.TaskResult[..., Any]
else:
    DjangoBackend = import_module(f"{package}.backends.base").BaseTaskBackend
    DjangoTask = Task = _base.Task
    TaskContext = _base.TaskContext
    TaskError = _base.TaskError
    TaskResult = _base.TaskResult
    TaskResultStatus = _base.TaskResultStatus
    task_backends = _tasks.task_backends


class Subscriptable:
    """Allows annotations such as `Task[[int], str]` at run time. Django's classes are not generic."""

    __slots__ = ()

    def __class_getitem__(cls, arguments: object) -> GenericAlias:
        given = arguments if isinstance(arguments, tuple) else (arguments,)
        # A union needs hashable members, so a list of parameter types becomes a tuple.
        hashable = [tuple(argument) if isinstance(argument, list) else argument for argument in given]
        return GenericAlias(cls, tuple(hashable))


class BaseTaskBackend(DjangoBackend):
    """Django's base class, with validation errors that users of either library can catch."""

    def validate_task(self, task: DjangoTask) -> None:
        try:
            super().validate_task(task)
        except _InvalidTask as error:
            raise InvalidTaskError(*error.args) from None
