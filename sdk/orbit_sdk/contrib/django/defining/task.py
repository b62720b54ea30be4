"""Defines `OrbitTask`, the class of a Django task on Orbit, and the exceptions that its results can name."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, fields, replace
from datetime import datetime
from numbers import Number
from typing import TYPE_CHECKING, Any, Self, SupportsIndex, Unpack, cast

from asgiref.sync import sync_to_async
from django.utils.module_loading import import_string

from orbit_sdk.contrib.django.compat import (
    BACKPORT,
    DjangoTask,
    InvalidTaskError,
    Subscriptable,
    Task,
    TaskResult,
    TaskResultMismatch,
)
from orbit_sdk.contrib.django.defining.deferred import DeferredFields
from orbit_sdk.contrib.django.defining.options import own_options
from orbit_sdk.errors import ConfigError
from orbit_sdk.models import workflow_calls
from orbit_sdk.tasks.calls import Calls, for_each_call
from orbit_sdk.tasks.celery_names import DJANGO_TASK_METHODS
from orbit_sdk.tasks.keys import TagSources
from orbit_sdk.tasks.named_schedules import Schedulable
from orbit_sdk.tasks.options import CallOptions, TaskOptions, UnknownOption, cleared_by, refuse_unknown
from orbit_sdk.tasks.schedule_option import Schedule

_DJANGO_CALL_NAMES = ("priority", "queue_name", "run_after", "backend")
TEST_BACKEND_MODULES = frozenset(
    f"{package}.backends.{module}" for package in ("django.tasks", BACKPORT) for module in ("immediate", "dummy")
)
_NOT_OPTIONS = ("func", "run_after", "_cleared", "_added_tags")  # fields that a user does not pass to the decorator


class UsingOptions(CallOptions, total=False):
    priority: int | None
    queue_name: str | None
    run_after: datetime | None
    backend: str | None


class OrbitTaskFailed(Exception):
    """The task failed without raising an exception, for example because of a lost worker or an invalid payload."""


class OrbitTaskCanceled(Exception):
    """The task was cancelled."""


class OrbitTaskExpired(Exception):
    """The task's deadline passed."""


class _DeferrableTask(DeferredFields, Subscriptable, DjangoTask):
    """Adds the slots for `DeferredFields`, which loads a field only when it is first read, and for `prepared()`.

    `OrbitTask` cannot declare them, because a dataclass with `slots=True` has slots only for its fields.
    """

    __slots__ = ("_load_deferred", "_prepared")


@dataclass(frozen=True, slots=True, kw_only=True)
class OrbitTask(_DeferrableTask, Schedulable):
    """A Django task with Orbit's options.

    The fields hold the values as they were given, without those from the settings. The decorator `task` documents
    them. None means that an option is not set.
    """

    key: Any = None
    retry: Any = None
    resource_key: Any = None
    on_settled: Any = None
    retry_on: Any = None
    timeout: Any = None
    expires_in: Any = None
    process: bool | None = None
    steps: bool | None = None
    aliases: Any = None
    schedule: Any = None
    timezone: Any = None
    fairness_key: Any = None
    debounce: Any = None
    atomic: bool | str | None = None
    reconcile: Any = None
    reconcile_after: Any = None
    unique: Any = None
    ignore_in_keys: Any = None
    sensitive: bool | None = None
    step_retry: Any = None
    on_failure: Any = None
    # The options that `using()` has turned off. The defaults in the settings do not apply to them.
    _cleared: tuple[str, ...] = field(default=(), repr=False)
    tags: Any = None
    _added_tags: TagSources = field(default=(), repr=False)  # those that `using()` has added to `tags`
    sequence_key: Any = None
    sequence_on_failure: Any = None

    def __new__(cls, *args: Any, **given: Any) -> Self:
        # Django's own decorator passes its keywords on to this class. For an unknown one, raise an error that lists the
        # valid ones, which Python's own TypeError would not do.
        valid_names = [member.name for member in fields(cls) if member.name not in _NOT_OPTIONS]
        given_names = [name for name in given if name not in _NOT_OPTIONS]
        refuse_unknown(given_names, valid_names)
        return object.__new__(cls)

    def __post_init__(self) -> None:
        with as_invalid_task(self):
            options = own_options(self)
            if not isinstance(self.priority, Number):  # Django's own check would fail with a TypeError.
                raise ConfigError(f"priority must be a whole number from -100 to 100, not {self.priority!r}")
        # Keep the validated values, in which lists have become tuples, so that the task is hashable.
        object.__setattr__(self, "retry_on", options.retry_on)
        object.__setattr__(self, "aliases", options.aliases)
        object.__setattr__(self, "schedule", options.schedule)
        object.__setattr__(self, "ignore_in_keys", options.ignore_in_keys)
        object.__setattr__(self, "tags", options.tags)
        Task.__post_init__(self)

    if not TYPE_CHECKING:  # A type checker that saw `__getattr__` would accept every misspelled attribute.

        def __getattr__(self, name: str) -> Any:
            if name in DJANGO_TASK_METHODS:
                raise AttributeError(f"A Django task has no method {name}(). {DJANGO_TASK_METHODS[name]}.")
            return DeferredFields.__getattr__(self, name)

    def using(self, **options: Unpack[UsingOptions]) -> Self:
        """Return a copy of the task with other options for its calls.

        It takes Django's `priority`, `queue_name`, `run_after` and `backend`, and Orbit's options for one call. None
        turns off `debounce`, and keeps the task's value of any other option. `tags` adds to the task's tags.
        Raises InvalidTaskError, or TypeError for an unknown option.
        """
        changes: dict[str, Any] = dict(options)
        for_django = {name: changes.pop(name) for name in _DJANGO_CALL_NAMES if name in changes}
        with as_invalid_task(self):
            added_tags = TaskOptions.of_call(changes, other_names=_DJANGO_CALL_NAMES).tags or ()
            run_after = for_django.get("run_after")
            if not isinstance(run_after, datetime | None):
                raise ConfigError(f"run_after must be a datetime, such as timezone.now() + delay, not {run_after!r}")

        for_orbit = {name: value for name, value in changes.items() if value is not None and name != "tags"}
        # What an earlier `using()` has turned off stays off, unless this call sets it again.
        cleared_earlier = dict.fromkeys(self._cleared)
        cleared = cleared_by(cleared_earlier | changes)
        for name in cleared:
            for_orbit[name] = None
        for_orbit.update(_cleared=cleared, _added_tags=self._added_tags + added_tags)
        return cast(Self, replace(Task.using(self, **for_django), **for_orbit))

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        """Pickle the task's path and what `using()` changed, because its function and lambdas cannot be pickled."""
        declared = _declared_task(self)
        if declared is None:
            return Task.__reduce_ex__(self, protocol)
        values = {member.name: getattr(self, member.name) for member in fields(self)}
        changes = {name: value for name, value in values.items() if value is not getattr(declared, name)}
        return _unpickle_task, (self.module_path, changes)

    def __copy__(self) -> OrbitTask:
        return copy_task(self)

    def enqueue_many(self, calls: Calls) -> list[Any]:
        """Enqueue the task once for each `(args, kwargs)` in `calls`, and return the results in the same order."""
        backend = self.get_backend()
        if hasattr(backend, "enqueue_many"):
            return list(backend.enqueue_many(self, calls))
        return for_each_call(calls, lambda args, kwargs: backend.enqueue(self, list(args), dict(kwargs)))

    async def aenqueue_many(self, calls: Calls) -> list[Any]:
        return await workflow_calls.from_coroutine(lambda: sync_to_async(self.enqueue_many)(calls))

    def _change_schedule(self, name: str, schedule: Schedule | None) -> None:
        """Set a schedule, or delete it for None. Django's backends for tests ignore this, like a declared schedule."""
        backend = self.get_backend()
        if hasattr(backend, "change_schedule"):
            backend.change_schedule(self, name, schedule)
        elif type(backend).__module__ not in TEST_BACKEND_MODULES:
            raise InvalidTaskError(f"{self.module_path}: TASKS[{self.backend!r}] does not support schedules")

    async def _in_thread(self, function: Callable[[], None]) -> None:
        await sync_to_async(function)()

    def get_result(self, result_id: str, *, refresh: bool = True) -> Any:
        """Return a result of this task. Raises TaskResultDoesNotExist or TaskResultMismatch.

        With `refresh=False`, it reads only the outbox, so that you can cancel or signal the task while Orbit is down.
        Like the result of `enqueue()`, it is then READY until you refresh it.

        Reading a sent task needs `tasks:read`. Without credentials, it raises ConfigError, or TaskResultDoesNotExist
        once the outbox entry is deleted.
        """
        backend = self.get_backend()
        if not refresh and hasattr(backend, "get_unrefreshed_result"):
            return self._own_result(backend.get_unrefreshed_result(result_id))
        return self._own_result(backend.get_result(result_id))

    async def aget_result(self, result_id: str, *, refresh: bool = True) -> Any:
        if not refresh:
            return await sync_to_async(self.get_result)(result_id, refresh=False)
        return self._own_result(await self.get_backend().aget_result(result_id))

    def _own_result(self, result: TaskResult) -> TaskResult:
        # Django makes the same check, but an `except` clause for the backport would not catch Django's exception.
        if result.task.func != self.func:
            raise TaskResultMismatch(f"The result belongs to {result.task.module_path}, not to {self.module_path}.")
        return result


def _declared_task(task: OrbitTask) -> OrbitTask | None:
    """Return the task as its decorator created it, or None if its module does not have it under its name."""
    attribute = getattr(sys.modules.get(task.func.__module__), task.func.__qualname__, None)
    return attribute if type(attribute) is type(task) and attribute.func is task.func else None


def _unpickle_task(path: str, changes: dict[str, Any]) -> DjangoTask:
    """Stored pickles refer to this function by name. It does not validate, because the settings may have changed."""
    task: DjangoTask = copy_task(import_string(path))
    for name, value in changes.items():
        object.__setattr__(task, name, value)
    return task


def copy_task[T: DjangoTask](task: T) -> T:
    # On Django 6.1, `copy.copy` imports the task by its function's name and validates it again. Either can fail.
    copied = object.__new__(type(task))
    for member in fields(task):
        object.__setattr__(copied, member.name, getattr(task, member.name))
    return copied


@contextmanager
def as_invalid_task(task: DjangoTask) -> Iterator[None]:
    """Turn a ConfigError in the block into Django's InvalidTaskError, which names the task."""
    try:
        yield
    except UnknownOption:  # It stays a TypeError, like any other unexpected keyword argument.
        raise
    except ConfigError as error:
        # Django has not yet checked that `func` is a function, so it may have no `module_path`.
        name = task.module_path if hasattr(task.func, "__qualname__") else repr(task.func)
        raise InvalidTaskError(f"{name}: {error}") from error.__cause__


# Pickles and stored errors contain `__module__`, so it is the public module, which every version of the SDK has.
for _stored in (OrbitTask, OrbitTaskCanceled, OrbitTaskExpired, OrbitTaskFailed, _unpickle_task):
    _stored.__module__ = "orbit_sdk.contrib.django.tasks"
