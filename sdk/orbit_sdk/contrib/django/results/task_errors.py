"""Converts Orbit's failures into Django's `TaskError` objects, which need an exception class.

An attempt is LOST if its worker never reported an outcome. Its `error` then says why, and is not from the task's code.
"""

from collections.abc import Sequence
from datetime import timedelta

from orbit_sdk.contrib.django import compat
from orbit_sdk.contrib.django.defining.task import OrbitTaskCanceled, OrbitTaskExpired, OrbitTaskFailed
from orbit_sdk.models.tasks import Attempt, Task, TaskError
from orbit_sdk.states import TaskState


def class_path(kind: type[BaseException]) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def errors_of(attempts: Sequence[Attempt], timeout_ms: int | None) -> list[compat.TaskError]:
    errors = []
    for attempt in attempts:
        if attempt.error is not None and attempt.state != "LOST":
            errors.append(_reported_error(attempt.error))
            continue
        text = _unreported_failure(attempt, timeout_ms)
        if text is not None:
            errors.append(error_of_class(OrbitTaskFailed, text))
    return errors


def _unreported_failure(attempt: Attempt, timeout_ms: int | None) -> str | None:
    is_lost = attempt.state == "LOST"
    no_report = f"the worker {attempt.worker_name} did not report an outcome"
    if attempt.error is not None:
        no_report += f", because {attempt.error.message}"
    duration = (attempt.finished_at or attempt.started_at) - attempt.started_at
    if timeout_ms is not None and duration >= timedelta(milliseconds=timeout_ms):
        exceeded = f"Attempt {attempt.attempt} exceeded its timeout of {timeout_ms / 1000:g} s"
        if is_lost:
            return f"{exceeded}, and {no_report}."
        if attempt.state == "CANCELED":
            return f"{exceeded} and was stopped."
    return f"Attempt {attempt.attempt} was lost: {no_report}." if is_lost else None


def ended_the_task(last: Attempt, row: Task) -> bool:
    """Whether the task ended with its last attempt, and not later, for example by a cancel before a retry."""
    return row.state is TaskState.FAILED or last.state == "CANCELED" or last.finished_at == row.finished_at


def final_error(row: Task) -> compat.TaskError:
    if row.superseded_by:
        return error_of_class(OrbitTaskCanceled, "A newer call of the debounced task replaced this one.")
    if row.state is TaskState.FAILED and row.error is not None:
        return _reported_error(row.error)
    kinds = {TaskState.CANCELED: OrbitTaskCanceled, TaskState.EXPIRED: OrbitTaskExpired}
    text = str(row.state) if row.error is None else f"{row.error.code}: {row.error.message}"
    return error_of_class(kinds.get(row.state, OrbitTaskFailed), text)


def _reported_error(error: TaskError) -> compat.TaskError:
    details = error.details if isinstance(error.details, dict) else {}
    path = details.get("exception_class")
    summary = f"{error.code}: {error.message}"
    traceback = str(details.get("traceback", summary))
    if isinstance(path, str):
        return compat.TaskError(exception_class_path=path, traceback=traceback)
    if error.message not in traceback:  # After `raise Unknown(…) from error`, the traceback is that of the cause.
        traceback = f"{traceback.rstrip()}\n\n{summary}"
    return error_of_class(OrbitTaskFailed, traceback)


def error_of_class(kind: type[Exception], text: str) -> compat.TaskError:
    return compat.TaskError(exception_class_path=class_path(kind), traceback=text)
