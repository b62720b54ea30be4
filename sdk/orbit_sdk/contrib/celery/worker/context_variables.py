"""Carries context variables from one task of a thread to the next, as Celery does. Django keeps its caches in one.

Orbit runs each attempt in a context of its own, so a task's variables would otherwise end with it.
"""

import threading
from contextvars import copy_context
from typing import Any

from orbit_sdk.contrib.celery.identity import this_worker
from orbit_sdk.tasks.execution import HandlerFunction
from orbit_sdk.worker.handling.context import Context

_thread = threading.local()
_UNSET = object()


def keeping_variables(run: HandlerFunction, ctx: Context, payload: Any) -> object:
    """Under `celery worker`, restore the previous task's variables. Orbit's own end with their attempt."""
    is_celery_worker = this_worker().has_celery_defaults
    if not is_celery_worker:
        return run(ctx, payload)
    initial = copy_context()
    for variable, value in getattr(_thread, "kept", ()):
        variable.set(value)
    try:
        return run(ctx, payload)
    finally:
        _thread.kept = [
            (variable, value)
            for variable, value in copy_context().items()
            if value is not initial.get(variable, _UNSET) and not variable.name.startswith("orbit_")
        ]
