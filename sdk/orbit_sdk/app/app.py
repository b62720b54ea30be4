"""The App class: a set of tasks that share a configuration, a client and a worker."""

# The first matching overload of `task` is the right one.
# mypy: disable-error-code="overload-overlap"

import sys
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Literal, Never, ParamSpec, TypedDict, TypeVar, Unpack, overload

from orbit_sdk.app import sending
from orbit_sdk.app.config import Config, QueueConfig
from orbit_sdk.app.follow_ups import AppFollowUps, names_with
from orbit_sdk.app.handles import TaskHandle
from orbit_sdk.app.schedules import app_schedules, app_source, check_decorators, declared_tasks
from orbit_sdk.app.task_types import AsyncContextTask, AsyncTask, ContextDecorator, ContextTask, Decorator, TakesCtx
from orbit_sdk.app.tasks import AppTask, TaskRegistry
from orbit_sdk.encoding.names import is_id
from orbit_sdk.errors import AlreadyExists, ConfigError, NotFound
from orbit_sdk.models.queues import Queue
from orbit_sdk.tasks.follow_ups import OPTIONS
from orbit_sdk.tasks.options import DefinitionOptions
from orbit_sdk.tasks.schedules import ScheduleSync
from orbit_sdk.worker.handling.flows import FLOW_HANDLER
from orbit_sdk.worker.handling.handlers import Handlers
from orbit_sdk.worker.internals import lazy_imports
lazy from orbit_sdk.client.blocking import OrbitClient
lazy from orbit_sdk.worker.worker import Worker

P = ParamSpec("P")
R = TypeVar("R")
C = TypeVar("C")


class DecoratorOptions(DefinitionOptions, total=False):
    """The keywords of `App.task`, except `takes_context`, which changes the task's type."""

    queue: str | None
    priority: int | None
    version: str
    name: str | None


class WorkerOptions(TypedDict, total=False):
    queues: Iterable[str] | None
    concurrency: int | None
    prefetch: int | None
    normal_reserved_slots: int | None
    name: str | None


class App(TaskRegistry):
    """A set of tasks for a STRICT namespace. In an AGED namespace, priorities are 0 to 9 and queues have no weights.

        app = App(Config(queues={"email": QueueConfig(weight=3)}))

        @app.task(queue="email", priority=Priority.HIGH)
        def send_email(to: str) -> str: ...

        send_email.delay("a@b.com", priority=Priority.CRITICAL)
        app.run_worker()

    Raises ConfigError if a setting is out of range. In tests, pass `client` to replace the client that is built from
    the credentials.
    """

    def __init__(self, config: Config | None = None, *, client: OrbitClient | None = None) -> None:
        if config and not isinstance(config, Config):
            raise ConfigError(f"App takes a Config, such as App(Config(default_queue=…)), not {config!r}")
        super().__init__(config or Config(), client)
        self.config.check()
        # Orbit records which App owns a schedule. The name of the module that creates the App helps to identify it.
        self._module_name = sys._getframe(1).f_globals.get("__name__", "")

    @overload
    def task(
        self, function: TakesCtx[C, P, Never], /, **options: Unpack[DecoratorOptions]
    ) -> ContextTask[C, P, Any]: ...
    @overload
    def task(
        self, function: TakesCtx[C, P, Coroutine[Any, Any, R]], /, **options: Unpack[DecoratorOptions]
    ) -> AsyncContextTask[C, P, R]: ...
    @overload
    def task(self, function: TakesCtx[C, P, R], /, **options: Unpack[DecoratorOptions]) -> ContextTask[C, P, R]: ...
    @overload
    def task(self, function: Callable[P, Never], /, **options: Unpack[DecoratorOptions]) -> AppTask[P, Any]: ...
    @overload
    def task(
        self, function: Callable[P, Coroutine[Any, Any, R]], /, **options: Unpack[DecoratorOptions]
    ) -> AsyncTask[P, R]: ...
    @overload
    def task(self, function: Callable[P, R], /, **options: Unpack[DecoratorOptions]) -> AppTask[P, R]: ...
    @overload
    def task(
        self, function: None = None, /, *, takes_context: Literal[False] = False, **options: Unpack[DecoratorOptions]
    ) -> Decorator: ...
    @overload
    def task(
        self, function: None = None, /, *, takes_context: Literal[True], **options: Unpack[DecoratorOptions]
    ) -> ContextDecorator: ...
    @overload
    def task(
        self, function: None = None, /, *, takes_context: bool, **options: Unpack[DecoratorOptions]
    ) -> Callable[[Callable[..., object]], AppTask[..., Any]]: ...
    @overload
    def task(
        self, function: Callable[..., object], /, *, takes_context: bool, **options: Unpack[DecoratorOptions]
    ) -> AppTask[..., Any]: ...

    def task(
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        queue: str | None = None,
        priority: int | None = None,
        version: str = "v1",
        name: str | None = None,
        takes_context: bool = False,
        **options: Unpack[DefinitionOptions],
    ) -> Any:
        """Register a function as a task. Use as `@app.task`, or as `@app.task(…)` with options.

        The options are those of a Django task. `retry` is a retry policy or the maximum number of attempts; a number
        declares the task safe to repeat. With `steps=True`, the task can record steps (`ctx.step`) and is treated as
        safe to repeat unless you set `retry`. `atomic` needs a Django project.

        Raises ConfigError if an option is wrong, the name is already in use, or the signature is unsupported.
        """

        def decorator(function: Callable[P, R]) -> AppTask[P, R]:
            task: AppTask[P, R] = AppTask(
                self,
                function,
                name=name,
                queue=queue,
                priority=priority,
                version=version,
                takes_context=takes_context,
                **options,
            )
            self._add(task)
            return task

        return decorator if function is None else decorator(function)

    def get_result(self, result_id: str) -> TaskHandle[Any]:
        """Return the handle of one of this app's tasks, or of any flow, given the `id` of an earlier handle.

        Raises NotFound if there is no such task, if this app does not define it, or if it is another tenant's.

        The lookup is not retried. For a flow, this handle returns tuples as lists, and enum members as their values.
        """
        if is_id(result_id):
            handle, name, version, tags = sending.find(self, result_id)
            tasks_by_version = {task.version: task for task in self.tasks.values() if name in task.names}
            if version in tasks_by_version:
                handle._restore = tasks_by_version[version]._restored_result
            is_flow = name == FLOW_HANDLER
            # If the App has only another version of the task, the handle is still returned, but converts no result.
            if (tasks_by_version or is_flow) and sending.tenants().current_scope().can_see(tags):
                return handle
        raise NotFound(code="NOT_FOUND", status=404, message=f"this app has no task with the id {result_id!r}")

    async def aget_result(self, result_id: str) -> TaskHandle[Any]:
        """The async form of `get_result`."""
        return await sending.in_thread(self, lambda: self.get_result(result_id))

    @property
    def queue_names(self) -> list[str]:
        """The names of all queues used by the configuration or by a task."""
        return sorted({*self.config.queues, *(task.queue for task in self.tasks.values())})

    def ensure_queues(self) -> list[Queue]:
        """Create missing queues, and apply the configured weights and default priorities.

        Requires `queues:manage`. It is never called automatically, because an operator may have changed a queue.
        """
        return [self._ensure_queue(name) for name in self.queue_names]

    def _ensure_queue(self, name: str) -> Queue:
        client, queue_config = self.client, self.config.queues.get(name, QueueConfig())
        weight, priority = queue_config.weight, queue_config.default_priority
        try:
            # The default weight is not sent, because an AGED namespace has no weights.
            return client.create_queue(name, weight=None if weight == 1 else weight, default_priority=priority)
        except AlreadyExists as exists:
            queue = client.get_queue(str(exists.detail("queue_id")))
        client.credentials = client.credentials.with_queues({name: queue.queue_id})
        if name not in self.config.queues or (queue.weight, queue.default_priority) == (weight, priority):
            return queue
        return client.update_queue(queue.queue_id, queue.revision, weight=weight, default_priority=priority)

    def worker(
        self,
        *,
        queues: Iterable[str] | None = None,
        concurrency: int | None = None,
        prefetch: int | None = None,
        normal_reserved_slots: int | None = None,
        name: str | None = None,
    ) -> Worker:
        """Return a worker for the app's tasks. It consumes all of the app's queues unless you name some.

        `prefetch` is the number of attempts the worker holds at once (default: `concurrency`, plus a small reserve
        while tasks are short). `normal_reserved_slots` (default: from the configuration) of its slots are kept for
        tasks with priority 0 or lower. Raises ConfigError.
        """
        lazy_imports.load_own_modules([self._module_name])
        if not self.tasks:
            raise ConfigError("this app has no tasks: use @app.task(…)")
        check_decorators(self)
        if normal_reserved_slots is None:
            normal_reserved_slots = self.config.normal_reserved_slots
        worker = Worker.from_credentials(
            self.credentials,
            queues=list(queues) if queues is not None else self.queue_names,
            concurrency=self.config.concurrency if concurrency is None else concurrency,
            prefetch=prefetch,
            normal_reserved_slots=normal_reserved_slots,
            name=name,
            drain_timeout=self.config.drain_timeout,
            late_results=self.config.late_results,
        )
        self.register(worker.handlers)
        source = app_source(self, self._module_name)
        schedules = ScheduleSync(self.credentials, source, lambda: app_schedules(self), declared_tasks(self))
        worker.background.append(schedules.run)
        if any(names_with(self, option) for option in OPTIONS):  # A task has `on_failure` or `on_settled`.
            follow_ups = AppFollowUps(self, self.client)
            follow_ups.watch()
            worker.background.append(follow_ups.run)
        return worker

    @property
    def handlers(self) -> Handlers:
        """The app's tasks as worker handlers."""
        lazy_imports.load_own_modules([self._module_name])
        handlers = Handlers()
        self.register(handlers)
        return handlers

    def register(self, handlers: Handlers) -> None:
        """Add every task of the app to `handlers`."""
        for task in self.tasks.values():
            task.register(handlers)

    def run_worker(self, *, json: bool = False, **options: Unpack[WorkerOptions]) -> int:
        """Run `worker(**options)` until a signal stops it. Return the number of attempts left unfinished."""
        return self.worker(**options).run(json=json)
