"""The types of a Django task, its result and its context, for annotations.

Django's classes have no types, and a project may not have django-stubs. A type checker
therefore sees subclasses that declare Django's members again. Import this module only
under TYPE_CHECKING: at run time, `orbit_sdk.contrib.django` exports the real classes under these names.
"""

# mypy: disable-error-code="assignment, empty-body, misc, override"
# ruff: noqa: UP046 (Checkers would infer that the return type is invariant.)

from collections.abc import Callable, Coroutine
from datetime import datetime
from typing import Any, Concatenate, Generic, ParamSpec, Protocol, TypeVar, overload

from orbit_sdk.contrib.django.defining.context import OrbitTaskContext
from orbit_sdk.contrib.django.defining.task import OrbitTask
from orbit_sdk.contrib.django.results.result import OrbitTaskResult
from orbit_sdk.tasks.calls import Calls
from orbit_sdk.worker.handling.async_types import AsyncContext
from orbit_sdk.worker.handling.context import Context

P = ParamSpec("P")  # the parameters of a task's function, without the context
R = TypeVar("R")  # its return value
R_co = TypeVar("R_co", covariant=True)
C = TypeVar("C")  # its context parameter


class TaskError(Protocol):
    exception_class_path: str
    traceback: str

    @property
    def exception_class(self) -> type[BaseException]: ...


class TaskResult(OrbitTaskResult, Generic[R_co]):
    """The result of a task. `TaskResult[str]` has a string as its return value."""

    id: str
    status: Any  # The program may compare it with the enumeration of Django or of django-tasks.
    enqueued_at: datetime | None
    started_at: datetime | None
    finished_at: datetime | None
    last_attempted_at: datetime | None
    args: list[Any]
    kwargs: dict[str, Any]
    backend: str
    errors: list[TaskError]
    worker_ids: list[str]

    @property
    def task(self) -> Task[..., R_co]: ...
    @property
    def return_value(self) -> R_co: ...
    @property
    def is_finished(self) -> bool: ...
    @property
    def attempts(self) -> int: ...


class Task(OrbitTask, Generic[P, R_co]):
    """A task. `Task[[int], str]` is enqueued with an integer, and returns a string."""

    func: Callable[..., Any]
    priority: int
    backend: str
    queue_name: str
    run_after: datetime | None
    takes_context: bool

    @property
    def name(self) -> str: ...
    @property
    def module_path(self) -> str: ...
    def enqueue(self, *args: P.args, **kwargs: P.kwargs) -> TaskResult[R_co]: ...
    async def aenqueue(self, *args: P.args, **kwargs: P.kwargs) -> TaskResult[R_co]: ...
    def enqueue_many(self, calls: Calls) -> list[TaskResult[R_co]]: ...
    async def aenqueue_many(self, calls: Calls) -> list[TaskResult[R_co]]: ...
    def get_result(self, result_id: str, *, refresh: bool = True) -> TaskResult[R_co]: ...
    async def aget_result(self, result_id: str, *, refresh: bool = True) -> TaskResult[R_co]: ...
    def call(self, *args: P.args, **kwargs: P.kwargs) -> R_co: ...
    async def acall(self, *args: P.args, **kwargs: P.kwargs) -> R_co: ...
    def get_backend(self) -> Any: ...  # The settings choose its class.


class ContextTask(Task[P, R_co], Generic[C, P, R_co]):
    """A task with `takes_context=True`. Only a direct call passes the context."""

    def call(self, context: C, *args: P.args, **kwargs: P.kwargs) -> R_co: ...
    async def acall(self, context: C, *args: P.args, **kwargs: P.kwargs) -> R_co: ...


class TaskContext(Context, OrbitTaskContext):
    """The first argument of a task with `takes_context=True`."""

    @property
    def task_result(self) -> TaskResult[Any]: ...


class AsyncTaskContext(AsyncContext, TaskContext):
    """The first argument of an `async def` task with `takes_context=True`, whose steps and waits must be awaited."""


class Decorator(Protocol):
    """What `@task(...)` returns. For an async function, the task's result is the awaited value."""

    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> Task[P, R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> Task[P, R]: ...


class ContextDecorator(Protocol):
    """What `@task(takes_context=True)` returns. The function's first parameter is not passed to `enqueue`."""

    @overload
    def __call__(self, function: Callable[Concatenate[C, P], Coroutine[Any, Any, R]], /) -> ContextTask[C, P, R]: ...
    @overload
    def __call__(self, function: Callable[Concatenate[C, P], R], /) -> ContextTask[C, P, R]: ...
