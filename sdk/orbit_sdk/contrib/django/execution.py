"""Runs one attempt of a Django task in a worker, and sends Django's signals for it.

`task_finished` is sent once for each attempt. Its result is SUCCESSFUL or FAILED, or still RUNNING if the attempt does
not decide the task: it raised `Unknown`, or the worker lost its lease. `metadata["will_retry"]` says whether another
attempt follows a failed one.
"""

import copy
import logging
from collections.abc import Callable
from typing import Any

from django.utils import timezone

from orbit_sdk.contrib.django import compat, signals
from orbit_sdk.contrib.django.compat import TaskResultStatus, task_backends
from orbit_sdk.contrib.django.payloads import EXPECTED, read_payload
from orbit_sdk.contrib.django.results import class_path, running_result
from orbit_sdk.contrib.django.return_values import storable
from orbit_sdk.contrib.django.tasks import OrbitTaskCanceled, OrbitTaskExpired, OrbitTaskFailed
from orbit_sdk.states import TaskState
from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.outcomes import Fail, HandlerExit, Report, Unknown, cut_traceback, report_of_exception

_log = logging.getLogger("orbit_sdk.tasks")
_LEASE_LOST = "LEASE_LOST"
# What a task becomes when it stops for one of these reasons. It is not retried.
_STOPPED = {"REQUESTED": (TaskState.CANCELED, OrbitTaskCanceled), "DEADLINE": (TaskState.EXPIRED, OrbitTaskExpired)}


def handler_for(task: Any, alias: str) -> Callable[[Context, Any], Any]:
    """Return a worker handler that runs `task` for the backend `alias`."""

    def run(ctx: Context, payload: Any) -> Any:
        call = read_payload(payload)
        if call is None:
            raise Fail("INVALID_PAYLOAD", EXPECTED)
        backend = task_backends[alias]
        result = running_result(backend, task, ctx, call)
        # Receivers share `result`, so the function's arguments and return value are separate copies.
        args, kwargs = copy.deepcopy((result.args, result.kwargs))
        context = [compat.TaskContext(task_result=result)] if task.takes_context else []
        _notify("task_started", backend, result)
        try:
            value = storable(task.call(*context, *args, **kwargs))
        except BaseException as error:
            ending = _ending(error)
            _record_exception(result, ctx, error, ending)
            _notify("task_finished", backend, result)  # Django's logging receiver reads the current exception.
            if ending is error:
                raise
            raise ending from error
        _record_success(result, ctx, value)
        _notify("task_finished", backend, result)
        return value

    return run


def _notify(name: str, backend: Any, result: Any) -> None:
    try:
        signals.send(name, type(backend), result)
    except BaseException:  # Django catches only Exception, and a receiver may raise SystemExit or Unknown.
        _log.exception("A receiver of %s failed for task %s.", name, result.id)


def _ending(error: BaseException) -> BaseException:
    """Return the exception that the worker reports. A project's own becomes a Fail that names its class."""
    has_unknown = isinstance(error, BaseExceptionGroup) and error.subgroup(Unknown) is not None
    if isinstance(error, HandlerExit | Unknown) or has_unknown:
        return error
    report = report_of_exception(error, asked_to_stop=False, with_traceback=False)
    details = {"exception_class": class_path(type(error)), "traceback": cut_traceback(error)}
    return Fail(report.code or "ERROR", report.message, details=details, retryable=True)


def _record_success(result: Any, ctx: Context, value: Any) -> None:
    if ctx.cancel_reason == _LEASE_LOST:
        return  # Orbit will refuse this attempt's report.
    result.metadata.update(orbit_state=str(TaskState.SUCCEEDED))
    result._set(status=TaskResultStatus.SUCCESSFUL, finished_at=timezone.now(), _return_value=copy.deepcopy(value))


def _record_exception(result: Any, ctx: Context, error: BaseException, ending: BaseException) -> None:
    """Give the result the state and the error class that Orbit will store for `ending`."""
    if ctx.cancel_reason == _LEASE_LOST:
        return
    if isinstance(ending, Unknown | BaseExceptionGroup):
        result.metadata.update(orbit_state=str(TaskState.UNKNOWN))
        return
    report = report_of_exception(ending, asked_to_stop=ctx.cancelled, with_traceback=False)
    will_retry = _will_retry(result, ctx, report)
    state = TaskState.SCHEDULED if will_retry else TaskState.FAILED
    kind: type[BaseException] = OrbitTaskFailed if ending is error else type(error)
    if report.outcome == "CANCELED" and ctx.cancel_reason in _STOPPED:
        state, kind = _STOPPED[ctx.cancel_reason]
    result.errors.append(compat.TaskError(exception_class_path=class_path(kind), traceback=cut_traceback(error)))
    result.metadata.update(orbit_state=str(state), will_retry=will_retry)
    result._set(status=TaskResultStatus.FAILED, finished_at=timezone.now())


def _will_retry(result: Any, ctx: Context, report: Report) -> bool:
    attempts_max = getattr(result.task, "retry", None) or 1
    return report.retryable and ctx.attempt < attempts_max and ctx.cancel_reason not in _STOPPED
