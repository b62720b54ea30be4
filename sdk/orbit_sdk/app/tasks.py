"""Wraps a function as a task that can be called, submitted and run by a worker.

The payload is `{"args": […], "kwargs": {…}}`. An argument that JSON cannot express is converted, and the payload's
member `typed` then lists its position or name.
"""

import inspect
import sys
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Unpack

from orbit_sdk.app import sending
from orbit_sdk.app.canvas import Signature
from orbit_sdk.app.handles import TaskHandle
from orbit_sdk.app.schedules import change_schedule
from orbit_sdk.app.sending import in_thread, send, send_many
from orbit_sdk.app.start_times import with_start_time
from orbit_sdk.encoding.names import checked_name
from orbit_sdk.encoding.signatures import signature_of
from orbit_sdk.encoding.values import marked, unmarked
from orbit_sdk.encoding.wire import check_key
from orbit_sdk.errors import ConfigError
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.tasks import execution
from orbit_sdk.tasks.call_types import CallTypes
from orbit_sdk.tasks.calls import CallBuilder, Calls, Definition, Outgoing, Scope, for_each_call
from orbit_sdk.tasks.database_waits import arun_or_wait, may_repeat_atomic, run_or_wait
from orbit_sdk.tasks.named_schedules import Schedulable
from orbit_sdk.tasks.options import CallOptions, DefinitionOptions, TaskOptions, cleared_by
from orbit_sdk.tasks.parameters import parameters_of
from orbit_sdk.tasks.schedule_option import Schedule
from orbit_sdk.worker.handling.atomic import run_atomic_task
from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.handling.handlers import Handlers
from orbit_sdk.worker.outcomes import Fail
from orbit_sdk.worker.reporting.masking.scopes import masking_errors
lazy from orbit_sdk.app.app import App

if TYPE_CHECKING:
    from orbit_sdk.app.delay_types import DelayMethod


class SubmitOptions(CallOptions, total=False):
    priority: int | None
    delay: float | timedelta | None
    run_after: datetime | None
    queue: str | None


class AppTask[**P, R](Schedulable):
    """A function registered as a task. Calling it directly runs the function in the current process.

    With `takes_context=True`, or if it is named `ctx`, the first parameter receives the attempt's context and is not a
    task argument.
    """

    def __init__(
        self,
        app: App,
        function: Callable[P, R],
        *,
        name: str | None,
        queue: str | None,
        priority: int | None,
        version: str,
        takes_context: bool = False,
        **options: Unpack[DefinitionOptions],
    ) -> None:
        self.function: Callable[..., Any] = function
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

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run the function directly, in the current process."""
        result: R = self.function(*args, **kwargs)
        return result

    def __repr__(self) -> str:
        return f"<AppTask {self.name}@{self.version}, queue {self.queue}>"

    # A type checker sees `DelayMethod` instead of the methods, so that it checks the arguments against the function.
    if TYPE_CHECKING:
        delay: DelayMethod[Callable[P, object], TaskHandle[R]]
        adelay: DelayMethod[Callable[P, object], Coroutine[Any, Any, TaskHandle[R]]]
    else:

        def delay(self, *args: Any, priority: int | None = None, **kwargs: Any) -> TaskHandle[R]:
            """Submit the task with these arguments.

            Each call creates a new task, unless the task has a `key` or is `unique`. If the calling code can run again,
            for example after a crash, use `apply_async` with a stable `key`.
            """
            return self.apply_async(args, kwargs, priority=priority)

        async def adelay(self, *args: Any, priority: int | None = None, **kwargs: Any) -> TaskHandle[R]:
            """The async form of `delay`."""
            return await self.aapply_async(args, kwargs, priority=priority)

    def s(self, *args: Any, **kwargs: Any) -> Signature:
        """Return a signature for `chain`, `group` or `chord`. The previous result is passed as the first argument."""
        return Signature(self, args, kwargs)

    def si(self, *args: P.args, **kwargs: P.kwargs) -> Signature:
        """Like `s`, but the previous result is not passed."""
        return Signature(self, args, kwargs, immutable=True)

    def apply_async(
        self,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        *,
        priority: int | None = None,
        delay: float | timedelta | None = None,
        run_after: datetime | None = None,
        queue: str | None = None,
        **options: Unpack[CallOptions],
    ) -> TaskHandle[R]:
        """Submit the task with options. A larger `priority` is more urgent.

        `delay` (seconds or a timedelta) or `run_after` (a datetime with a time zone) postpones the start.

        Options such as `retry` and `timeout` replace the task's own for this call, and `tags` adds to the task's tags.
        `debounce=None` turns debouncing off.

        `key` is the idempotency key: submitting the same key and content again returns the same task. A submission with
        an unknown outcome is retried for up to `Config.submit_seconds`.

        Raises TypeError if the function does not accept the arguments, ConfigError if an option is wrong,
        ApiError if Orbit rejects the task, and ConnectionLost if Orbit does not respond.
        """
        with masking_errors([args, kwargs], when=bool(options.get("sensitive") or self.options.sensitive)):
            given_key = options.get("key")
            if given_key is not None and not callable(given_key):
                check_key(given_key)  # `TaskOptions` would raise ConfigError, but callers catch InvalidRequest.
            builder = self._builder(priority=priority, delay=delay, run_after=run_after, queue=queue, **options)
            call = self._outgoing(builder, args, kwargs or {})
            # A repeated key tolerates options that a deploy has changed, but not those that this call chose.
            chosen = {"priority": priority, "queue": queue, **options}
            overridden = [*(name for name, value in chosen.items() if value is not None), *cleared_by(options)]
            handle = send(self.app, call, Definition(self.options.aliases or (), overridden, _legacy_forms))
        handle._restore = self._restored_result
        return handle

    async def aapply_async(
        self, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None, **options: Unpack[SubmitOptions]
    ) -> TaskHandle[R]:
        """The async form of `apply_async`."""
        return await in_thread(self.app, lambda: self.apply_async(args, kwargs, **options))

    def enqueue_many(self, calls: Calls) -> list[TaskHandle[R]]:
        """Submit the task once for each `(args, kwargs)` in `calls`, and return the handles in the same order.

        Every call is checked before any is sent, and an error names the call. With the outbox, all calls are written
        or none.
        """
        with masking_errors(calls, when=bool(self.options.sensitive)):
            outgoing = for_each_call(calls, partial(self._outgoing, self._builder()))
            handles = send_many(self.app, outgoing, Definition(self.options.aliases or (), (), _legacy_forms))
        for handle in handles:
            handle._restore = self._restored_result
        return handles

    async def aenqueue_many(self, calls: Calls) -> list[TaskHandle[R]]:
        """The async form of `enqueue_many`."""
        return await in_thread(self.app, lambda: self.enqueue_many(calls))

    def _check_schedule(self, schedule: Schedule) -> None:
        self.options.check_for_schedule(schedule)
        try:
            self._check_arguments(schedule.args, schedule.kwargs or {})
        except TypeError as error:
            raise ConfigError(f"the arguments of the schedule {schedule.name!r} do not fit: {error}") from None

    def _change_schedule(self, name: str, schedule: Schedule | None) -> None:
        change_schedule(self, name, schedule)

    async def _in_thread(self, function: Callable[[], None]) -> None:
        await in_thread(self.app, function)

    def request(
        self,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        *,
        priority: int | None = None,
        delay: float | timedelta | None = None,
        run_after: datetime | None = None,
        queue: str | None = None,
        **options: Unpack[CallOptions],
    ) -> SubmitTask:
        """Build the request that `apply_async` would send, for use in a plan, a batch or an outbox.

        It uses the task's queue, priority and options, except `key`, which is not part of a request. Raises the same
        validation errors as `apply_async`.
        """
        builder = self._builder(priority=priority, delay=delay, run_after=run_after, queue=queue, **options)
        return self._request(builder, args, kwargs or {})

    def _request(self, builder: CallBuilder, args: Sequence[Any], kwargs: Mapping[str, Any]) -> SubmitTask:
        payload = self.payload(args, kwargs)
        return replace(builder.template(args, kwargs), payload=payload)

    def _outgoing(self, builder: CallBuilder, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Outgoing:
        payload = self.payload(args, kwargs)
        template = builder.template(args, kwargs)
        key, is_new = builder.key(args, kwargs, payload, for_outbox=self.app.config.outbox)
        return Outgoing(key, is_new, template, payload)

    def _builder(
        self,
        scope: Scope | None = None,
        /,
        *,
        priority: int | None = None,
        delay: float | timedelta | None = None,
        run_after: datetime | None = None,
        queue: str | None = None,
        **given: Unpack[CallOptions],
    ) -> CallBuilder:
        queue = queue or self.queue
        if self.app.config.checked_priority(priority, "priority") is None:
            priority = self._default_priority(queue)
        base = with_start_time(SubmitTask(queue, self.name, None, self.version, priority=priority), delay, run_after)
        options = self.options
        if given:
            of_call = TaskOptions.of_call(given, other_names=("priority", "delay", "run_after", "queue"))
            options = of_call.without(["tags"]).over(options).without(cleared_by(given)).with_tags(of_call.tags)
        return CallBuilder(base, options, self._parameters, scope or sending.tenants().current_scope())

    def _within_tenant(self, child: SubmitTask, parent_tags: Sequence[str]) -> SubmitTask:
        return sending.tenants().scope_of_child(parent_tags).submission(child)

    def _default_priority(self, queue: str) -> int | None:
        return self.app.config.resolve_priority(call=None, task=self.priority, queue=queue)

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
            middleware=partial(self._attempt_in_thread, middleware=middleware) if middleware else _with_tenant,
        )

    def load_reconcile(self) -> Callable[..., object] | None:
        """The task's reconcile function, if it has one. Raises ConfigError."""
        return self.options.load_reconcile(self.function, takes_context=self._takes_context)

    def _reconciler(self) -> execution.HandlerFunction | None:
        """Wrap the reconcile function, if any, so that it gets the same arguments and middleware as the task."""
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
        args, kwargs = self._arguments_in(payload)
        with execution.attempt(ctx, args, kwargs, options=self.options, middleware=middleware):
            context: list[Any] = [ctx] if self._takes_context else []
            yield partial(self.function, *context, *ctx.args, **ctx.kwargs)

    @contextmanager
    def _attempt_in_thread(self, ctx: Context, payload: Any, middleware: Sequence[Any]) -> Iterator[Callable[[], Any]]:
        with _with_tenant(ctx), self._attempt(ctx, payload, middleware) as call:
            yield call

    def _stored_result(self, result: Any) -> Any:
        return marked(self._types.stored_result(result))

    def _restored_result(self, result: Any) -> Any:
        return self._types.with_tuples_and_enums(self._types.result(result), "return")

    def _restored_arguments(self, args: list[Any], kwargs: dict[str, Any]) -> tuple[list[Any], dict[str, Any]]:
        return self._types.each(self._types.with_tuples_and_enums, args, kwargs)


def _with_tenant(ctx: Context, payload: object = None) -> AbstractContextManager[None]:
    return sending.tenants().activated(ctx.tags, ctx)


def _legacy_forms(key: str, task: SubmitTask) -> list[SubmitTask]:
    """Build what earlier releases sent, so that repeating one of their calls under its key is no conflict."""
    return [replace(task, payload=unmarked(task.payload))]


def _load_handler(module: str, name: str, version: str) -> Callable[[Context, Any], Any]:
    """Return a task's handler in a child process, which knows only the module of the task's function.

    The task need not be a global of that module, so this searches each App to which a global leads.
    """
    for value in list(vars(import_module(module)).values()):
        app = value.app if isinstance(value, AppTask) else value
        tasks = getattr(app, "__dict__", {}).get("tasks")
        if isinstance(tasks, dict) and isinstance(task := tasks.get(f"{name}@{version}"), AppTask):
            return task.handler()
    raise ConfigError(f"the module {module} has no task {name!r}")


def default_name(function: Callable[..., Any]) -> str:
    """For a script, the file name replaces `__main__`."""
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
