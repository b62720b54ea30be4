"""The tasks of an App as their callers see them: builds and sends their calls, signatures and schedules."""

import sys
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Unpack

from orbit_sdk.app import sending
from orbit_sdk.app.app_client import AppClient
from orbit_sdk.app.config import Config
from orbit_sdk.app.functions import TaskFunction
from orbit_sdk.app.handles import TaskHandle
from orbit_sdk.app.sending import check_before_sending, in_thread, send, send_many, send_schedule_change
from orbit_sdk.app.start_times import with_start_time
from orbit_sdk.encoding.typed_writing import stored
from orbit_sdk.encoding.values import copied, marked
from orbit_sdk.encoding.wire import check_key, without_none
from orbit_sdk.errors import ConfigError
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.tasks.calls import NO_TENANTS, CallBuilder, Calls, Definition, Outgoing, Scope, for_each_call
from orbit_sdk.tasks.named_schedules import Schedulable, named_plan, schedule_change
from orbit_sdk.tasks.options import MEMBER_BY_OPTION, CallOptions, TaskOptions, cleared_by
from orbit_sdk.tasks.schedule_option import Schedule
from orbit_sdk.tasks.schedules import TaskPlan, task_name_in_errors
from orbit_sdk.worker.databases.django_connections import is_in_a_django_project
from orbit_sdk.worker.reporting.masking.scopes import masking_errors
lazy from orbit_sdk.client.blocking import OrbitClient

if TYPE_CHECKING:
    from orbit_sdk.app.delay_types import DelayMethod


class SubmitOptions(CallOptions, total=False):
    priority: int | None
    delay: float | timedelta | None
    run_after: datetime | None
    queue: str | None


class AppTask[**P, R](TaskFunction, Schedulable):
    """A function registered as a task. Calling it directly runs the function in the current process.

    With `takes_context=True`, or if it is named `ctx`, the first parameter receives the attempt's context and is not a
    task argument.
    """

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
            # If the idempotency key was used before, the options may differ, because a deploy can change the task's
            # defaults. Those that this call has set or turned off, `overridden`, must be the same.
            chosen = {"priority": priority, "queue": queue, **options}
            overridden = [*(name for name, value in chosen.items() if value is not None), *cleared_by(options)]
            handle = send(self.app, call, Definition(self.options.aliases or (), overridden))
        handle._restore = self._restored_result  # It converts the result from JSON to the function's return type.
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
            handles = send_many(self.app, outgoing, Definition(self.options.aliases or ()))
        for handle in handles:
            handle._restore = self._restored_result
        return handles

    async def aenqueue_many(self, calls: Calls) -> list[TaskHandle[R]]:
        """The async form of `enqueue_many`."""
        return await in_thread(self.app, lambda: self.enqueue_many(calls))

    def _change_schedule(self, name: str, schedule: Schedule | None) -> None:
        # In a Django project, the default time zone is the project's. Django is optional, so it is not imported.
        timezone = sys.modules["django.conf"].settings.TIME_ZONE if is_in_a_django_project() else None
        with task_name_in_errors(self.name):
            scope = sending.tenants().current_scope()
            name, plan = scope.name(name), None
            if schedule is not None:
                plan = self._plan_of(replace(schedule, name=name), self.names, timezone or "UTC", scope)
            change = schedule_change(self.name, self.options, name, plan)
        if plan is not None:
            check_before_sending(self.app, plan.task)
        send_schedule_change(self.app, name, change)

    def _plan_of(
        self, schedule: Schedule, task_names: Sequence[str], timezone: str, scope: Scope = NO_TENANTS
    ) -> TaskPlan:
        """Build a named schedule's plan. `task_names` has the current name first, and `timezone` is the default."""
        run = self._request(self._builder(scope), schedule.args, schedule.kwargs or {})
        return named_plan(schedule, run, self.options, task_names, timezone)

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
        key, is_new = builder.key(
            template,
            args,
            kwargs,
            payload,
            for_outbox=self.app.config.outbox,
            find=partial(sending.sent_call, self.app),
        )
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
        """Return the builder of calls with these options, which override the task's own. Tags are added instead."""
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
        """A workflow calls this to give a child task its parent's tenant."""
        return sending.tenants().scope_of_child(parent_tags).submission(child)

    def _default_priority(self, queue: str) -> int | None:
        return self.app.config.resolve_priority(call=None, task=self.priority, queue=queue)


# Returns the priority for a part's task: the one that the caller gave the whole flow, or else the task's default.
PriorityOf = Callable[[AppTask[Any, Any]], int | None]


def default_priority(task: AppTask[Any, Any]) -> int | None:
    return task._default_priority(task.queue)


@dataclass(frozen=True)
class Signature:
    """A task with some or all of its arguments, for use in a flow.

    The previous result is passed as the first argument unless the signature is `immutable`. The arguments are copied,
    so later changes to them have no effect.
    """

    task: AppTask[Any, Any]
    args: Sequence[Any] = ()
    kwargs: Mapping[str, Any] = field(default_factory=dict)
    immutable: bool = False

    def __post_init__(self) -> None:
        object.__setattr__(self, "args", copied(self.args))
        object.__setattr__(self, "kwargs", copied(self.kwargs))

    def part(self, priority_of: PriorityOf = default_priority, *, inherits_key: bool = False) -> dict[str, Any]:
        """Return the signature as JSON. With `inherits_key`, the flow's fairness key replaces its own."""
        task = self.task
        # This submission is never sent. It only turns options that are functions into values.
        base, scope = SubmitTask(task.queue, task.name, None), sending.tenants().current_scope()
        builder = CallBuilder(base, self._options(inherits_key), task._parameters, scope)
        members = builder.template(self.args, self.kwargs).members()
        part = {
            "handler": task.name,
            "handler_version": task.version,
            # With the outbox, the flow's worker looks up the queue's ID, which here could need a request to Orbit.
            "queue": task.queue if task.app.config.outbox else task.app.credentials.queue_id(task.queue),
            "args": marked([stored(value, "args") for value in self.args]),
            "kwargs": marked({name: stored(value, name) for name, value in self.kwargs.items()}),
            "immutable": self.immutable or None,
            "priority": priority_of(task),
            **{name: members.get(name) for name in MEMBER_BY_OPTION.values()},
        }
        return without_none(part)

    def _options(self, inherits_key: bool) -> TaskOptions:
        """Return the task's options as they apply to a part of a flow.

        A part is neither debounced nor unique, because its flow needs the result of its own child. It inherits
        `sensitive` from its flow.
        """
        left_out = ["debounce", "unique", "sensitive", *(["fairness_key"] if inherits_key else [])]
        return self.task.options.without(left_out)

    def _check_arguments(self, *, follows: bool, inherits_key: bool) -> None:
        """Raise TypeError unless the task accepts its arguments. `follows` means that a part comes before this one."""
        gets_previous_result = follows and not self.immutable
        key_functions = self._options(inherits_key).key_functions
        if gets_previous_result and key_functions:
            name, _function = key_functions[0]
            is_fairness = name == "fairness_key"
            advice = "pass fairness_key to the flow's apply_async()" if is_fairness else f"a string as {name}"
            raise ConfigError(
                f"{self.task.name}: a {name} function needs all arguments when the flow is submitted, "
                f"but this task receives the previous result. Use si(), or {advice}"
            )
        previous_result = [None] if gets_previous_result else []
        try:
            self.task.payload([*previous_result, *self.args], self.kwargs)
        except TypeError as error:
            hint = " (the previous result is passed first; si() leaves it out)" if gets_previous_result else ""
            raise TypeError(f"{self.task.name}: {error}{hint}") from None

    def _restored_result(self, result: Any) -> Any:
        return self.task._restored_result(result)


class TaskRegistry(AppClient):
    """The part of an App that holds its tasks."""

    def __init__(self, config: Config, client: OrbitClient | None) -> None:
        super().__init__(config, client)
        self.tasks: dict[str, AppTask[Any, Any]] = {}

    def _add(self, task: AppTask[Any, Any]) -> None:
        names_in_use = {name for other in self.tasks.values() if other.version == task.version for name in other.names}
        for name in task.names:
            if name in names_in_use:
                as_alias = "" if name == task.name else f", so it cannot be in the aliases of {task.name!r}"
                raise ConfigError(f"task {name!r} version {task.version!r} is already registered{as_alias}")
        self.tasks[f"{task.name}@{task.version}"] = task
