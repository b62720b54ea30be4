"""The project's tasks. Each returns its ID in Celery."""

import functools
import os
import time
import traceback
from pathlib import Path

from celery import Task, signals

from orbit_sdk import Context
from tests.system.faults.auditor import History
from tests.system.faults.depot import app

WORK_SECONDS, LINGER_SECONDS = 0.3, 0.15


def _work(task: Task, *received: object, retries: int = 0) -> str:
    context, request = _context(), task.request
    attempt = {"task_id": context.task.task_id, "attempt_id": context.attempt_id, "attempt": context.attempt}
    run = {"celery_id": request.id, "retries": request.retries, "received": received, "pid": os.getpid()}
    history().write("started", **attempt, **run)
    time.sleep(WORK_SECONDS)
    if request.retries < retries:
        raise task.retry(countdown=0.5)
    history().write("returned", celery_id=request.id)
    return str(request.id)


def _context() -> Context:
    """A Celery task is not told its attempt in Orbit, and the delivery may already belong to a later one."""
    values = (value for frame, _ in traceback.walk_stack(None) for value in frame.f_locals.values())
    return next(value for value in values if isinstance(value, Context))


def _linger(**details: object) -> None:
    """Lets faults hit between the commit of an outcome and its report to Orbit."""
    time.sleep(LINGER_SECONDS)


def _note_ready(**details: object) -> None:
    history().write("copy ready", pid=os.getpid())


@functools.cache
def history() -> History:
    return History(Path(os.environ["PROJECT_HISTORY"]))


plain = app.task(_work, name="depot.plain", bind=True)
late = app.task(_work, name="depot.late", bind=True, acks_late=True)
signals.task_postrun.connect(_linger)
signals.worker_ready.connect(_note_ready)
