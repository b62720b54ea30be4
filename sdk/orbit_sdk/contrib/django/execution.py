"""Runs one attempt of a Django task in a worker, and sends Django's signals for it."""

from collections.abc import Callable
from typing import Any

from django.utils import timezone

from orbit_sdk.contrib.django import compat
from orbit_sdk.contrib.django.backend import OrbitBackend, class_path, is_payload, worker_ids
from orbit_sdk.contrib.django.compat import TaskResultStatus, task_backends
from orbit_sdk.worker.context import Context
from orbit_sdk.worker.outcomes import Fail, HandlerExit, cut_traceback


def handler_for(task: Any, alias: str) -> Callable[[Context, Any], Any]:
    """A task's function as a handler, with the signals that Django expects."""

    def run(ctx: Context, payload: Any) -> Any:
        if not is_payload(payload):
            raise Fail("INVALID_PAYLOAD", 'the payload must be {"id": …, "args": […], "kwargs": {…}, "priority": …}')
        backend: OrbitBackend = task_backends[alias]
        args, kwargs, now = payload["args"], payload["kwargs"], timezone.now()
        result = backend._result(task.using(priority=payload["priority"]), payload["id"], args=args, kwargs=kwargs)
        result.metadata.update(orbit_state="RUNNING", priority=ctx.priority, task_id=ctx.task.task_id)
        result._set(status=TaskResultStatus.RUNNING, started_at=now, last_attempted_at=now)
        result.worker_ids.extend(worker_ids(ctx.attempt))
        compat.task_started.send(type(backend), task_result=result)
        try:
            context = [compat.TaskContext(task_result=result)] if task.takes_context else []
            value = task.call(*context, *args, **kwargs)
        except HandlerExit:
            raise
        except Exception as error:
            path, trace = class_path(type(error)), cut_traceback(error)
            result.errors.append(compat.TaskError(exception_class_path=path, traceback=trace))
            result._set(status=TaskResultStatus.FAILED, finished_at=timezone.now())
            compat.task_finished.send(type(backend), task_result=result)
            details = {"exception_class": path, "traceback": trace}
            raise Fail(type(error).__name__, str(error), details=details, retryable=True) from error
        result._set(status=TaskResultStatus.SUCCESSFUL, finished_at=timezone.now(), _return_value=value)
        compat.task_finished.send(type(backend), task_result=result)
        return value

    return run
