"""The classes of `django.tasks`, adapted to type annotations and to the backport `django-tasks`.

A project may use both libraries, because packages such as Wagtail import the backport. Orbit's exceptions then derive
from the classes of both.
"""

from importlib import import_module
from importlib.util import find_spec
from types import GenericAlias
from typing import TYPE_CHECKING, Any

from django.tasks import base, exceptions
from django.tasks import task_backends as task_backends
from django.tasks.backends.base import BaseTaskBackend as DjangoBackend
from django.tasks.base import Task as Task
from django.tasks.base import TaskError as TaskError
from django.tasks.base import TaskResultStatus as TaskResultStatus

BACKPORT = "django_tasks"

_backport_exceptions = import_module(f"{BACKPORT}.exceptions") if find_spec(BACKPORT) else None


def _exception(name: str, own: type[Exception]) -> Any:
    """Return a class that `except` clauses written for either library catch. `name` is the backport's name for it."""
    backport_class = getattr(_backport_exceptions, name, None)
    if backport_class is None or issubclass(own, backport_class):
        return own
    return type(name, (own, backport_class), {"__module__": __name__, "__doc__": own.__doc__})


InvalidTaskError = _exception("InvalidTaskError", exceptions.InvalidTask)
TaskResultDoesNotExist = _exception("TaskResultDoesNotExist", exceptions.TaskResultDoesNotExist)
TaskResultMismatch = _exception("TaskResultMismatch", exceptions.TaskResultMismatch)

if TYPE_CHECKING:
    DjangoTask = Task[..., Any]  # a task with any signature, for annotations; `isinstance` needs `Task`
    TaskContext = base.TaskContext[..., Any]
    TaskResult = base.TaskResult[..., Any]
else:
    DjangoTask, TaskContext, TaskResult = Task, base.TaskContext, base.TaskResult


class Subscriptable:
    """Allows annotations such as `Task[[int], str]` at run time. Django's classes are not generic."""

    __slots__ = ()

    def __class_getitem__(cls, arguments: object) -> GenericAlias:
        given = arguments if isinstance(arguments, tuple) else (arguments,)
        # A union needs hashable members, so a list of parameter types becomes a tuple.
        hashable = [tuple(argument) if isinstance(argument, list) else argument for argument in given]
        return GenericAlias(cls, tuple(hashable))


class BaseTaskBackend(DjangoBackend):
    def validate_task(self, task: DjangoTask) -> None:
        try:
            super().validate_task(task)
        except exceptions.InvalidTask as error:
            raise InvalidTaskError(*error.args) from None
