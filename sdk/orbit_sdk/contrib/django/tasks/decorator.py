"""Defines the `task` decorator, which accepts Orbit's options on every supported version of Django."""

from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Concatenate, Literal, Unpack, overload

from django.tasks.backends.base import BaseTaskBackend

from orbit_sdk.contrib.django import compat
from orbit_sdk.contrib.django.compat import DjangoTask
from orbit_sdk.contrib.django.defining.task import TEST_BACKEND_MODULES, OrbitTask
from orbit_sdk.tasks.options import DefinitionOptions

if TYPE_CHECKING:
    from orbit_sdk.contrib.django.tasks.task_types import ContextDecorator, ContextTask, Decorator, Task


class DecoratorOptions(DefinitionOptions, total=False):
    """The keywords of `task`, except `takes_context`, which changes the task's type."""

    priority: int
    queue_name: str
    backend: str


@overload
def task[**P, R](
    function: Callable[P, Coroutine[Any, Any, R]],
    *,
    takes_context: Literal[False] = False,
    **options: Unpack[DecoratorOptions],
) -> Task[P, R]: ...
@overload
def task[**P, R](
    function: Callable[P, R], *, takes_context: Literal[False] = False, **options: Unpack[DecoratorOptions]
) -> Task[P, R]: ...
@overload
def task[C, **P, R](
    function: Callable[Concatenate[C, P], Coroutine[Any, Any, R]],
    *,
    takes_context: Literal[True],
    **options: Unpack[DecoratorOptions],
) -> ContextTask[C, P, R]: ...
@overload
def task[C, **P, R](
    function: Callable[Concatenate[C, P], R], *, takes_context: Literal[True], **options: Unpack[DecoratorOptions]
) -> ContextTask[C, P, R]: ...
@overload
def task(
    function: None = None, *, takes_context: Literal[False] = False, **options: Unpack[DecoratorOptions]
) -> Decorator: ...
@overload
def task(
    function: None = None, *, takes_context: Literal[True], **options: Unpack[DecoratorOptions]
) -> ContextDecorator: ...
@overload
def task(
    function: None = None, *, takes_context: bool, **options: Unpack[DecoratorOptions]
) -> Callable[[Callable[..., object]], Task[..., Any]]: ...


def task(
    function: Callable[..., Any] | None = None,
    *,
    priority: int = 0,
    queue_name: str = "default",
    backend: str = "default",
    takes_context: bool = False,
    **options: Unpack[DefinitionOptions],
) -> Any:
    """Define a Django task. Use it as `@task` or `@task(retry=3)`.

    It takes the arguments of Django's decorator, and Orbit's options:

    - `retry`: the maximum number of attempts, or a RetryPolicy. A number declares the task safe to repeat. With
      `RetryPolicy.on_request()`, only `Retry` and `retry_on` repeat it. A plain `@task` starts at most once.
    - `retry_on`: the exception classes that are retried (default: all, or none with `on_request`).
    - `timeout`, `expires_in`: seconds or a timedelta, for one attempt and for the whole task. They ask the task to
      stop. A blocking function keeps running, even beside its retry, unless it has `process=True`.
    - `key`, `resource_key`: the idempotency key, and the name of a resource that only a limited number of tasks can
      hold at once. Each is a string, or a function that receives the task's arguments and returns one.
    - `fairness_key`: the customer or other group for which the task runs, as a string or such a function. The keys of a
      queue share its slots.
    - `sequence_key`: a string or such a function. Tasks with the same key run one at a time, in the order of the calls.
    - `sequence_on_failure`: "halt" (the default) stops the sequence at a failed task, and "continue" runs the next.
    - `debounce`: a `Debounce(key, wait, max_wait)`. Only the last of a series of calls with that key runs.
    - `unique`: while a task is unfinished, a further call creates nothing and follows it. True compares the arguments.
      A string, or a function as for `key`, gives the key to compare.
    - `ignore_in_keys`: keyword arguments, such as a request id, that `unique=True` and key functions do not see.
    - `tags`: up to ten names by which to find the task: a string, a list, or a function that returns either.
    - `sensitive`: hide the arguments, and erase them once the task can no longer run or be replayed.
    - `process`: run the function in a child process.
    - `steps`: the task can use steps, waits and children. It is safe to repeat unless you set `retry`.
    - `step_retry`: the number of tries of each step, or a RetryPolicy. They do not use the task's attempts.
    - `atomic`: True or a database alias. The function runs in one transaction, which commits exactly once.
    - `reconcile`: a function, or its dotted path, that receives the task's arguments after an unknown outcome, and
      returns `Done(result)`, `NotDone()` or None. `NotDone()` counts after `reconcile_after` (default: five minutes).
    - `on_failure`: a task, or its module path, to enqueue when this one has failed, expired or been canceled.
    - `on_settled`: a task, or its module path, to enqueue when an unknown outcome has been reconciled.
    - `aliases`: former names of the task.
    - `schedule`, `timezone`: a cron expression, a timedelta or a list of `Schedule`, and the time zone for cron.

    Raises InvalidTaskError for a wrong value, and TypeError for an unknown option.
    """
    if "run_after" in options:
        raise TypeError("run_after is not an option of @task. Set it for one call with .using(run_after=...).")

    def define(func: Callable[..., Any]) -> DjangoTask:
        return _task_class(compat.task_backends[backend])(
            func=func,
            priority=priority,
            queue_name=queue_name,
            backend=backend,
            takes_context=takes_context,
            run_after=None,
            **options,
        )

    return define if function is None else define(function)


def _task_class(backend: BaseTaskBackend) -> Callable[..., DjangoTask]:
    """Return the class for the backend's tasks. Django's backends for tests get OrbitTask, so that they take options.

    Any other backend keeps its own class, which refuses the options that it would not honour.
    """
    is_for_tests = type(backend).__module__ in TEST_BACKEND_MODULES
    return OrbitTask if is_for_tests else backend.task_class
