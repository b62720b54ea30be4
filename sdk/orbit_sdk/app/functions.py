"""Checks the arguments of an App's task, and runs its function as a worker's handler.

The payload is `{"args": […], "kwargs": {…}}`. An argument that JSON cannot express is converted, and the payload's
member `typed` then lists its position or name.
"""

import inspect
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Unpack

from orbit_sdk.app import sending
from orbit_sdk.app.app_client import AppClient
from orbit_sdk.encoding.names import checked_name
from orbit_sdk.encoding.signatures import signature_of
from orbit_sdk.encoding.values import marked
from orbit_sdk.errors import ConfigError
from orbit_sdk.tasks import execution
from orbit_sdk.tasks.call_types import CallTypes
from orbit_sdk.tasks.database_waits import arun_or_wait, may_repeat_atomic, run_or_wait
from orbit_sdk.tasks.options import DefinitionOptions, TaskOptions
from orbit_sdk.tasks.parameters import parameters_of
from orbit_sdk.tasks.schedule_option import Schedule
from orbit_sdk.worker.handling.atomic import run_atomic_task
from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.handling.handlers import Handlers
from orbit_sdk.worker.outcomes import Fail


class TaskFunction:
    """The part of an `AppTask` that a worker needs: the function, with its name and options."""

    def __init__(
        self,
        app: AppClient,
        function: Callable[..., Any],
        *,
        name: str | None,
        queue: str | None,
        priority: int | None,
        version: str,
        takes_context: bool = False,
        **options: Unpack[DefinitionOptions],
    ) -> None:
        self.function = function
        self.name = checked_name(name or default_name(function), "a task's name")
        self.version = checked_name(version, "a task's version")
        self.queue = checked_name(queue or app.config.default_queue, "a task's queue")
        self.priority = app.config.checked_priority(priority, f"the priority of task {self.name!r}")
        self.app = app
        signature = signature_of(function)
        parameters = list(signature.parameters.values())
        # The kinds of parameter are ordered, and those up to POSITIONAL_OR_KEYWORD take one positional argument.
        if takes_context and not (parameters and parameters[0].kind <= inspect.Parameter.POSITIONAL_OR_KEYWORD):
            raise ConfigError(f"task {self.name!r}: takes_context needs a first parameter for the context")
        self._takes_context = takes_context or (bool(parameters) and parameters[0].name == "ctx")
        self._signature = signature.replace(parameters=parameters[1:]) if self._takes_context else signature
        # What a caller must pass. This differs from the signature if a decorator or middleware supplies arguments.
        self._parameters = parameters_of(function, takes_context=self._takes_context)
        self._types = CallTypes(function, takes_context=self._takes_context, decimals_are_json=True)
        if app.config.middleware:
            self._parameters = self._parameters.behind_middleware()
        if "priority" in signature.parameters:
            # `delay(priority=…)` would be ambiguous: it could set the task's priority or the argument.
            raise ConfigError(f"{self.name}: a parameter cannot be called priority, which is an option of delay()")
        try:
            self.options = TaskOptions.of(
                options, other_names=("queue", "priority", "version", "name", "takes_context")
            )
            self.options.check_for(function, takes_context=self._takes_context)
            for schedule in self.options.named_schedules:
                self._check_schedule(schedule)
        except ConfigError as error:
            raise type(error)(f"task {self.name!r}: {error}") from None
        self.retry = self.options.retry_policy
        self.steps = bool(self.options.steps)
        self.__doc__ = function.__doc__
        self.__name__ = getattr(function, "__name__", self.name)

    def _check_schedule(self, schedule: Schedule) -> None:
        self.options.check_for_schedule(schedule)
        try:
            self._check_arguments(schedule.args, schedule.kwargs or {})
        except TypeError as error:
            raise ConfigError(f"the arguments of the schedule {schedule.name!r} do not fit: {error}") from None

    def payload(self, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None) -> dict[str, Any]:
        """Return the payload for these arguments. Raises TypeError if the function does not accept them."""
        # These types are iterable, but not as the caller meant: `args="abc"` would give three arguments. An empty value
        # of such a type is accepted, because it can only mean "no arguments".
        is_misread = isinstance(args, str | bytes | Mapping | Iterator) and list(args)
        if is_misread or not isinstance(args, Iterable):
            raise TypeError(f"{self.name}: args must be a list or a tuple, not {type(args).__name__}")
        self._check_arguments(args, kwargs or {})
        payload = self._types.payload(list(args), kwargs or {})
        return {name: marked(member) for name, member in payload.items()}

    def _check_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Raise TypeError unless the function accepts the arguments, apart from those that a decorator supplies."""
        if not self._parameters.differ_from_signature:
            self._signature.bind(*args, **kwargs)
        elif not self.app.config.middleware:  # Middleware could still add an argument that the decorators need.
            self._parameters.check(args, kwargs)

    @property
    def names(self) -> tuple[str, ...]:
        """The task's name and its aliases."""
        return (self.name, *(self.options.aliases or ()))

    def register(self, handlers: Handlers) -> None:
        """Add the task to `handlers`, under each of its names. Raises ConfigError."""
        if self.options.process and "<locals>" in self.function.__qualname__:
            raise ConfigError(f"task {self.name!r}: process needs a function at the top level of a module")
        # With the option `process`, a child process calls this to find the handler again.
        load = partial(_load_handler, self.function.__module__, self.name, self.version)
        middleware = execution.load_middleware(self.app.config.middleware, "Config.middleware")
        execution.register(
            handlers,
            self.handler(),
            name=self.name,
            version=self.version,
            options=self.options,
            load=load,
            reconcile=self._reconciler(),
            # This wraps the reconcile functions of steps. The handler enters its own middleware.
            middleware=partial(self._attempt_in_thread, middleware=middleware) if middleware else _with_tenant,
        )

    def load_reconcile(self) -> Callable[..., object] | None:
        """The task's reconcile function, if it has one. Raises ConfigError."""
        return self.options.load_reconcile(self.function, takes_context=self._takes_context)

    def _reconciler(self) -> execution.HandlerFunction | None:
        """Wrap the reconcile function, so that it gets the task's arguments and middleware."""
        if (reconcile := self.load_reconcile()) is None:
            return None
        middleware = execution.load_middleware(self.app.config.middleware, "Config.middleware")
        return execution.reconciler(
            reconcile, partial(self._attempt_in_thread, middleware=middleware), self._stored_result
        )

    def handler(self) -> Callable[[Context, Any], Any]:
        """The function wrapped as a worker handler. Raises ConfigError.

        The `…_or_wait` wrappers suspend the task while its database is down, instead of letting it fail.
        """
        middleware = execution.load_middleware(self.app.config.middleware, "Config.middleware")

        async def run_coroutine(ctx: Context, payload: Any) -> Any:
            async with sending.tenants().activated_in_coroutine(ctx):
                with self._attempt(ctx, payload, middleware) as call:
                    return self._stored_result(await call())

        def run(ctx: Context, payload: Any) -> Any:
            with self._attempt_in_thread(ctx, payload, middleware) as call:
                return self._stored_result(call())

        async def run_coroutine_or_wait(ctx: Context, payload: Any) -> Any:
            return await arun_or_wait(ctx, self.options, partial(run_coroutine, ctx, payload))

        if database := self.options.atomic:  # True for the default database, or the alias of another.

            def run_atomically(ctx: Context, payload: Any) -> Any:
                may_repeat = partial(may_repeat_atomic, ctx, self.options)
                with _with_tenant(ctx):  # Its `on_commit` callbacks need the tenant too.
                    return run_atomic_task(ctx, database, partial(run, ctx, payload), may_repeat=may_repeat)

            return run_atomically
        if inspect.iscoroutinefunction(self.function):
            return run_coroutine_or_wait
        return lambda ctx, payload: run_or_wait(ctx, self.options, partial(run, ctx, payload))

    def _arguments_in(self, payload: Any) -> tuple[list[Any], dict[str, Any]]:
        has_expected_keys = isinstance(payload, dict) and payload.keys() - {"typed"} == {"args", "kwargs"}
        if not has_expected_keys or not isinstance(payload["args"], list) or not isinstance(payload["kwargs"], dict):
            raise Fail("INVALID_PAYLOAD", 'the payload must be {"args": […], "kwargs": {…}}')
        typed = payload.get("typed", [])
        if not isinstance(typed, list):
            raise Fail("INVALID_PAYLOAD", "typed must be a list of the positions and names of arguments")
        try:
            self._check_arguments(payload["args"], payload["kwargs"])
        except TypeError as error:
            raise Fail("INVALID_PAYLOAD", f"{self.name} does not accept these arguments: {error}") from None
        args, kwargs = self._types.arguments(payload["args"], payload["kwargs"], typed)
        return self._restored_arguments(args, kwargs)

    @contextmanager
    def _attempt(self, ctx: Context, payload: Any, middleware: Sequence[Any]) -> Iterator[Callable[[], Any]]:
        """Enter the middleware, and yield a function that calls the task with the arguments in `payload`."""
        args, kwargs = self._arguments_in(payload)
        with execution.attempt(ctx, args, kwargs, options=self.options, middleware=middleware):
            context: list[Any] = [ctx] if self._takes_context else []
            yield partial(self.function, *context, *ctx.args, **ctx.kwargs)

    @contextmanager
    def _attempt_in_thread(self, ctx: Context, payload: Any, middleware: Sequence[Any]) -> Iterator[Callable[[], Any]]:
        """Like `_attempt`, but also activate the tenant in this thread."""
        with _with_tenant(ctx), self._attempt(ctx, payload, middleware) as call:
            yield call

    def _stored_result(self, result: Any) -> Any:
        return marked(self._types.stored_result(result))

    def _restored_result(self, result: Any) -> Any:
        return self._types.with_tuples_and_enums(self._types.result(result), "return")

    def _restored_arguments(self, args: list[Any], kwargs: dict[str, Any]) -> tuple[list[Any], dict[str, Any]]:
        """Restore tuples and enum members, which are stored as plain JSON and so are not listed in `typed`."""
        return self._types.each(self._types.with_tuples_and_enums, args, kwargs)


def _with_tenant(ctx: Context, payload: object = None) -> AbstractContextManager[None]:
    """Activate the task's tenant. It accepts `payload` so that it can stand in for `_attempt_in_thread`."""
    return sending.tenants().activated(ctx.tags, ctx)


def _load_handler(module: str, name: str, version: str) -> Callable[[Context, Any], Any]:
    """Return a task's handler in a child process, which knows only the module of the task's function.

    The task need not be a global of that module, so this searches each App to which a global leads.
    """
    for value in list(vars(import_module(module)).values()):
        app = value.app if isinstance(value, TaskFunction) else value
        tasks = getattr(app, "__dict__", {}).get("tasks")
        if isinstance(tasks, dict) and isinstance(task := tasks.get(f"{name}@{version}"), TaskFunction):
            return task.handler()
    raise ConfigError(f"the module {module} has no task {name!r}")


def default_name(function: Callable[..., Any]) -> str:
    """Return the function's dotted path. For a script, the file name replaces `__main__`."""
    module = function.__module__
    if module in ("__main__", "__mp_main__"):  # The second is its name in a child process.
        main = sys.modules[module]
        spec = getattr(main, "__spec__", None)
        path = getattr(main, "__file__", None)
        if spec is not None:
            module = spec.name
        elif path:
            module = Path(path).stem
    return f"{module}.{function.__qualname__}"
