"""Carries context variables from one task of a thread to the next, as Celery does. Django keeps its caches in one.

Orbit runs each attempt in a context of its own, so a task's variables would otherwise end with it.
"""

import threading
from contextvars import copy_context
from typing import Any

from orbit_sdk.contrib.celery.identity import this_worker
from orbit_sdk.tasks.execution import HandlerFunction
from orbit_sdk.worker.handling.context import Context

_thread = threading.local()  # Its attribute `kept` lists the (variable, value) pairs that the previous task left.
_UNSET = object()


def keeping_variables(run: HandlerFunction, ctx: Context, payload: Any) -> object:
    """Call `run` with the variables that the thread's previous task left, and keep those that this one leaves.

    This applies only under `celery worker`. The variables that Orbit sets for an attempt must end with it, so they are
    not kept.
    """
    is_celery_worker = this_worker().has_celery_defaults
    if not is_celery_worker:
        return run(ctx, payload)
    initial = copy_context()
    for variable, value in getattr(_thread, "kept", ()):
        variable.set(value)
    try:
        return run(ctx, payload)
    finally:
        # Keep what this task or an earlier one has set. The names of Orbit's own variables begin with "orbit_".
        _thread.kept = [
            (variable, value)
            for variable, value in copy_context().items()
            if value is not initial.get(variable, _UNSET) and not variable.name.startswith("orbit_")
        ]
