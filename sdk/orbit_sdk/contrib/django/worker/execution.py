"""Runs one attempt of a Django task, in a worker or for the ImmediateBackend, and sends Django's signals for it.

The attempt's `TaskResult` predicts, for the signals' receivers, what Orbit will store. It stays RUNNING if the attempt
does not decide the task, because it raised `Unknown` or lost its lease.

The reconcile functions of a task and of its steps run inside the task's middleware too.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from copy import deepcopy
from dataclasses import replace
from functools import partial
from typing import Any

from asgiref.sync import iscoroutinefunction
from django.tasks.backends.base import BaseTaskBackend
from django.utils import timezone
from django.utils.module_loading import autodiscover_modules

from orbit_sdk.contrib.django import compat
from orbit_sdk.contrib.django.compat import DjangoTask, TaskResultStatus, task_backends
from orbit_sdk.contrib.django.defining import signals, submissions, tenant_activation, tenants
from orbit_sdk.contrib.django.defining.context import OrbitTaskContext
from orbit_sdk.contrib.django.defining.options import InvalidSetting, options_of, retry_on_applies_on_request
from orbit_sdk.contrib.django.defining.payloads import EXPECTED, VERSION, Call, known_task, read_payload, types_of
from orbit_sdk.contrib.django.defining.task import OrbitTaskCanceled, OrbitTaskExpired, OrbitTaskFailed
from orbit_sdk.contrib.django.results import building
from orbit_sdk.contrib.django.results.building import class_path, running_result
from orbit_sdk.contrib.django.results.result import OrbitTaskResult, update_result
from orbit_sdk.contrib.django.worker.error_mail import without_error_mail
from orbit_sdk.contrib.django.worker.return_values import DjangoStepValues, storable
from orbit_sdk.encoding.jsoncodec import decode, encode_text
from orbit_sdk.encoding.typed_marks import Arguments
from orbit_sdk.encoding.values import unmarked
from orbit_sdk.errors import ConfigError, OrbitError
from orbit_sdk.models import workflow_calls
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.states import TaskState
from orbit_sdk.tasks.database_waits import may_repeat_atomic, run_or_wait
from orbit_sdk.tasks.execution import (
    HandlerFunction,
    Middleware,
    attempt,
    is_simulated_crash,
    is_suspension,
    is_unknown,
    load_middleware,
    reconciler,
    register,
    require_explicit_retry,
)
from orbit_sdk.tasks.hangs import follow_coroutine
from orbit_sdk.tasks.options import TaskOptions
from orbit_sdk.tasks.retry_forecast import will_be_retried
from orbit_sdk.worker.databases.django_connections import has_own_transaction, releasing_at_awaits
from orbit_sdk.worker.handling.atomic import run_atomic_task
from orbit_sdk.worker.handling.context import AttemptState, Context
from orbit_sdk.worker.handling.handlers import EnterMiddleware, Handlers
from orbit_sdk.worker.internals.django import set_return_value
from orbit_sdk.worker.outcomes import Cancelled, Fail, HandlerExit, Report, report_of_exception, truncated_traceback
from orbit_sdk.worker.running.execution import will_raise, will_return
from orbit_sdk.worker.running.lasting_loop import lasting_loop
from orbit_sdk.worker.running.thread_calls import awaiting_thread_calls
from orbit_sdk.worker.workflows.children import result_of_child, submission_of_child, within_tenant
from orbit_sdk.worker.workflows.publishing import ChildPublisher

_log = logging.getLogger("orbit_sdk.tasks")
# Values of `ctx.cancel_reason`.
_LEASE_LOST = "LEASE_LOST"
_TIMED_OUT = "ATTEMPT_TIMEOUT"
# The final state and error of a task that stops for one of these reasons.
_STOPPED = {"REQUESTED": (TaskState.CANCELED, OrbitTaskCanceled), "DEADLINE": (TaskState.EXPIRED, OrbitTaskExpired)}


def register_task(handlers: Handlers, task: DjangoTask, alias: str) -> None:
    path, options = task.module_path, options_of(task, task_backends[alias])
    load = partial(_load_handler, path, alias)
    handler = handler_for(task, alias)
    middleware = _middleware_of(task_backends[alias])
    enter_attempt = partial(_enter_attempt, task, options, alias, middleware)
    register(
        handlers,
        handler,
        name=path,
        version=VERSION,
        options=options,
        load=load,
        reconcile=_reconciler_for(task, options, enter_attempt),
        middleware=enter_attempt if middleware else None,
    )


def _reconciler_for(task: DjangoTask, options: TaskOptions, enter_attempt: EnterMiddleware) -> HandlerFunction | None:
    reconcile = options.load_reconcile(task.func, takes_context=task.takes_context)
    if reconcile is None:
        return None
    return reconciler(reconcile, enter_attempt, partial(storable, types_of(task)))


@contextmanager
def _enter_attempt(
    task: DjangoTask, options: TaskOptions, alias: str, middleware: list[Middleware], ctx: Context, payload: Any
) -> Iterator[None]:
    """Enter the task's middleware for a reconcile function. `_call_task` does the same for the task's own function."""
    result = _result_of_attempt(task, alias, ctx, payload)
    context = OrbitTaskContext(task_result=result, _context=ctx)
    with (
        attempt(ctx, *_copied_arguments(result), options=options, middleware=middleware, task_context=context),
        tenant_activation.in_other_threads(task_backends[alias].options, context.tenant, context),
    ):
        yield


def configuration_errors(backend: BaseTaskBackend, tasks: Mapping[str, DjangoTask]) -> Iterator[str]:
    try:
        _middleware_of(backend)
    except ConfigError as error:
        yield str(error)
    owners = {path: path for path in tasks}
    for path, task in tasks.items():
        try:
            aliases = options_of(task, backend).aliases or ()
        except InvalidSetting:
            return  # The backend's own check reports it.
        for name in aliases:
            if name in owners:
                yield f"{path}: aliases contains {name!r}, which already names the task {owners[name]}"
            owners.setdefault(name, path)


def _middleware_of(backend: BaseTaskBackend) -> list[Middleware]:
    return load_middleware(backend.options.get("MIDDLEWARE", ()), "MIDDLEWARE")


def _load_handler(path: str, alias: str) -> Callable[[Context, Any], Any]:
    """Return a task's handler in a process that has not imported the project's tasks."""
    autodiscover_modules("tasks")
    task = known_task(path)
    if task is None:
        raise ConfigError(f"there is no task {path}")
    return handler_for(task, alias)


def handler_for(task: DjangoTask, alias: str) -> Callable[[Context, Any], Any]:
    # Look the backend up once. In the context of each attempt, Django would create a new instance.
    backend = task_backends[alias]
    options, middleware = options_of(task, backend), _middleware_of(backend)

    def run(ctx: Context, payload: Any) -> Any:
        result = _result_of_attempt(task, alias, ctx, payload)
        return run_attempt(task, options, backend, result, ctx, middleware, can_wait=True)

    # This includes the middleware, whose statements may leave state in a connection.
    return releasing_at_awaits()(run) if iscoroutinefunction(task.func) else run


def _result_of_attempt(task: DjangoTask, alias: str, ctx: Context, payload: Any) -> OrbitTaskResult:
    call = read_payload(payload)
    if call is None:
        raise Fail("INVALID_PAYLOAD", EXPECTED)
    return running_result(alias, task, ctx, call)


def run_attempt(
    task: DjangoTask,
    options: TaskOptions,
    backend: BaseTaskBackend,
    result: OrbitTaskResult,
    ctx: Context,
    middleware: list[Middleware] | None = None,
    *,
    can_wait: bool = False,
) -> Any:
    """Call the task, record the outcome in `result`, and return or raise what the worker reports.

    With `can_wait`, a task whose database is down may wait for it.
    """
    # Receivers share `result`, so the function's arguments and return value are separate copies.
    ctx.args, ctx.kwargs = _copied_arguments(result)
    _send_signal("task_started", backend, result, ctx)
    try:
        if middleware is None:
            middleware = _middleware_of(backend)
        call = partial(_call_task, task, options, backend, middleware, result, ctx)
        if options.atomic:
            may_repeat = partial(may_repeat_atomic, ctx, options)
            # The transaction includes the middleware, so that nothing can fail the task after its commit. The commit
            # callbacks run outside the middleware, so they need the tenant activated again.
            with tenant_activation.during_attempt(partial(_with_tenant, backend, result, ctx)):
                value = run_atomic_task(ctx, options.atomic, call, may_repeat=may_repeat)
        elif can_wait:
            value = run_or_wait(ctx, options, call)
        else:
            value = call()
    except BaseException as error:
        # The task only waits, or a test has made the worker die. Neither is an outcome, so no signal is sent.
        if is_suspension(error) or is_simulated_crash(error):
            raise
        if options.retry_on and not retry_on_applies_on_request(task, backend):
            # With `RetryPolicy.on_request()`, an exception in `retry_on` requests a retry. This `retry_on` comes from
            # the setting DEFAULTS and is meant for tasks that are safe to repeat, so that request is cleared. Other
            # policies ignore the request, so the call's policy need not be checked.
            require_explicit_retry(ctx, error)
        reported = _exception_to_report(error, ctx)
        # Tell the worker the outcome first, so that it can report it even if the signal's receivers block.
        will_raise(reported, has_receivers=signals.has_receivers("task_finished"))
        _record_exception(result, ctx, options, error, reported)
        _send_signal("task_finished", backend, result, ctx)  # Django's logging receiver reads the current exception.
        if reported is error:
            raise
        raise reported from error
    will_return(value, has_receivers=signals.has_receivers("task_finished"))
    # An atomic task's value comes from its committed JSON, with numbers kept as text. Receivers get plain numbers.
    value_for_receivers = decode(encode_text(value)) if options.atomic else value
    _record_success(result, ctx, value_for_receivers)
    _send_signal("task_finished", backend, result, ctx)
    return value


def _copied_arguments(result: OrbitTaskResult) -> Arguments:
    call_types = types_of(result.task)

    def copy_argument(value: Any, parameter_name: str, _place: str) -> Any:
        return call_types.with_choices_and_frozendicts(_copy(value), parameter_name)

    return call_types.each(copy_argument, result.args, result.kwargs)


def _copy(value: Any) -> Any:
    # For JSON data, this is several times faster than `deepcopy`.
    if value is None or isinstance(value, str | int | float):
        return value
    if type(value) is dict:
        return {key: _copy(item) for key, item in value.items()}
    if type(value) is list:
        return [_copy(item) for item in value]
    return deepcopy(value)


def _call_task(
    task: DjangoTask,
    options: TaskOptions,
    backend: BaseTaskBackend,
    middleware: list[Middleware],
    result: OrbitTaskResult,
    ctx: Context,
) -> Any:
    context = OrbitTaskContext(task_result=result, _context=ctx)
    if options.steps:
        AttemptState(ctx).convert_step_values(DjangoStepValues)
    else:
        # The in-memory Orbit offers steps to every handler, which would hide a missing option.
        AttemptState(ctx).forbid_steps()
    with (
        attempt(ctx, ctx.args, ctx.kwargs, options=options, middleware=middleware, task_context=context),
        tenant_activation.in_other_threads(backend.options, context.tenant, context),
    ):
        args = [context, *ctx.args] if task.takes_context else ctx.args
        if iscoroutinefunction(task.func):
            value = _call_async(partial(task.func, *args, **ctx.kwargs), ctx)
        else:
            value = task.call(*args, **ctx.kwargs)
            ctx.require_no_wait()  # Raises Fail if the task caught the exception that suspends it, and returned.
        return storable(types_of(task), value)


def _call_async(function: Callable[[], Awaitable[object]], ctx: Context) -> object:
    state = AttemptState(ctx)
    if state.has_steps:
        # The worker runs this handler in a thread, but the task's own code runs on an event loop. From there, its steps
        # could not see a transaction that middleware has opened in this thread.
        state.steps.place.in_coroutine = True
        state.steps.has_outer_transaction = has_own_transaction()
    has_timeout = ctx.task.attempt_timeout_ms is not None  # The task's options lack a timeout that `using()` has set.

    async def call() -> object:
        may_time_out = has_timeout or state.has_steps
        running = _until_timeout(function(), ctx) if may_time_out else function()
        async with awaiting_thread_calls(ctx):
            return await state.await_handler(running)  # This also awaits the steps that the task has started.

    return lasting_loop.run_with_django(call, ctx.task)


async def _until_timeout(call: Awaitable[Any], ctx: Context) -> Any:
    """Await an async task, and cancel it if its attempt times out."""
    follow_coroutine(ctx)  # If the task hangs, the log shows this coroutine's stack instead of the thread's.
    scope = asyncio.timeout(None)

    loop, state, is_running = asyncio.get_running_loop(), AttemptState(ctx), True

    def cancel_if_timed_out() -> None:
        if is_running and ctx.cancel_reason == _TIMED_OUT and not scope.expired():
            scope.reschedule(0)  # A deadline in the past cancels the task at once.

    def check_soon() -> None:
        with suppress(RuntimeError):  # The task has just ended, and its loop is closed.
            loop.call_soon_threadsafe(cancel_if_timed_out)

    try:
        async with scope:
            state.on_cancel(check_soon)
            cancel_if_timed_out()
            try:
                return await call
            finally:
                is_running = False
                state.on_cancel(lambda: None)
    except TimeoutError as error:
        if scope.expired():
            raise Cancelled(_TIMED_OUT) from error
        raise


def _with_tenant(backend: BaseTaskBackend, result: OrbitTaskResult, ctx: Context) -> AbstractContextManager[None]:
    context = OrbitTaskContext(task_result=result, _context=ctx)
    return tenant_activation.activated(backend.options, context.tenant, context)


def _send_signal(name: str, backend: BaseTaskBackend, result: OrbitTaskResult, ctx: Context) -> None:
    try:
        tenant = _with_tenant(backend, result, ctx) if signals.has_receivers(name) else nullcontext()
        # Receivers are no part of a workflow, so their calls must not get its repeatable idempotency keys (`unkeyed`).
        with tenant, without_error_mail(backend, result), workflow_calls.unkeyed():
            signals.send(name, type(backend), result)
    except BaseException:  # Django catches only Exception, and a receiver may raise SystemExit or Unknown.
        _log.exception("A receiver of %s failed for task %s.", name, result.id)


def _exception_to_report(error: BaseException, ctx: Context) -> BaseException:
    """Turn an exception of the project into a `Fail` that names its class, which a result must show in `errors`."""
    state = AttemptState(ctx)
    error = state.failure_of(error)
    # The SDK's own exceptions, such as Fail, Retry and Unknown, already say what to report.
    if isinstance(error, HandlerExit | Cancelled) or is_unknown(error):
        return error
    report = report_of_exception(error, asked_to_stop=False, with_traceback=False)
    details = {"exception_class": class_path(type(error)), "traceback": truncated_traceback(error)}
    # `report.retryable` is False for ChildFailed and WaitTimeout. A workflow's retry would read the same records and
    # fail in the same way.
    retryable = state.may_retry and (report.retryable or not state.has_steps)
    return Fail(report.code or "ERROR", report.message, details=details, retryable=retryable)


def _record_success(result: OrbitTaskResult, ctx: Context, value: Any) -> None:
    if ctx.cancel_reason == _LEASE_LOST:
        return  # Orbit decides whether a late result counts.
    result.metadata.update(orbit_state=str(TaskState.SUCCEEDED))
    set_return_value(result, unmarked(value))
    update_result(result, status=TaskResultStatus.SUCCESSFUL, finished_at=timezone.now())


def _record_exception(
    result: OrbitTaskResult, ctx: Context, options: TaskOptions, error: BaseException, reported: BaseException
) -> None:
    """`error` is what the task raised, and `reported` is what `_exception_to_report` has made of it."""
    if ctx.cancel_reason == _LEASE_LOST:
        return  # Orbit decides the outcome.
    if is_unknown(reported):
        result.metadata.update(orbit_state=str(TaskState.UNKNOWN))
        return
    report = report_of_exception(reported, asked_to_stop=ctx.cancelled, with_traceback=False)
    will_retry = _will_retry(result, ctx, options, report)
    state = TaskState.SCHEDULED if will_retry else TaskState.FAILED
    error_class: type[BaseException] = OrbitTaskFailed if reported is error else type(error)
    if report.outcome == "CANCELED" and ctx.cancel_reason in _STOPPED:
        state, error_class = _STOPPED[ctx.cancel_reason]
    result.errors.append(
        compat.TaskError(exception_class_path=class_path(error_class), traceback=truncated_traceback(error))
    )
    result.metadata.update(orbit_state=str(state), will_retry=will_retry)
    update_result(result, status=TaskResultStatus.FAILED, finished_at=timezone.now())


def _will_retry(result: OrbitTaskResult, ctx: Context, options: TaskOptions, report: Report) -> bool:
    if not report.retryable or not AttemptState(ctx).may_retry or ctx.cancel_reason in _STOPPED:
        return False
    try:
        return will_be_retried(ctx, report, has_reconcile=options.reconcile is not None)
    except OrbitError as error:
        _log.warning("will_retry of task %s may be wrong, because reading the task failed: %s", result.id, error)
        retry = getattr(result.task, "retry", None)
        return isinstance(retry, int) and ctx.attempt < retry


def _child_submission(
    task: DjangoTask, args: Sequence[Any], kwargs: Mapping[str, Any], publisher: ChildPublisher
) -> SubmitTask:
    """Return the submission of a workflow's child. It bypasses the outbox, so the id of its result is its task ID.

    A child with Django's default priority, 0, is submitted without one, and so inherits its parent's.
    """
    # Building a result converts the arguments as `enqueue()` does.
    converted = building.new_result(task, "", args=args, kwargs=kwargs, alias=task.backend)
    submissions.check_arguments(task, task.get_backend(), converted.args, converted.kwargs)
    call = Call(converted.args, converted.kwargs, task.priority)
    submission = submissions.submission_of(task, call, publisher.policy)
    publisher.create_missing_queues()
    publisher.note_aliases(submission.handler, options_of(task).aliases)
    return submission if task.priority else replace(submission, priority=None)


def _within_tenant(task: DjangoTask, child: SubmitTask, parent_tags: Sequence[str]) -> SubmitTask:
    return tenants.scope_of_child(task.get_backend().options, parent_tags).submission(child)


# Importing this module adds Django tasks to the worker's generic functions.
submission_of_child.register(compat.Task, _child_submission)
within_tenant.register(compat.Task, _within_tenant)
result_of_child.register(compat.Task, lambda task, result: types_of(task).result(result))
