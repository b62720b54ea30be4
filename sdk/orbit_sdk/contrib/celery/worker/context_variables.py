"""Carries context variables from one task of a thread to the next, as Celery does. Django keeps its caches in one."""

import threading
from contextvars import copy_context
from typing import Any

from orbit_sdk.contrib.celery.identity import this_worker
from orbit_sdk.tasks.execution import HandlerFunction
from orbit_sdk.worker.handling.context import Context

_thread = threading.local()
_UNSET = object()


def keeping_variables(run: HandlerFunction, ctx: Context, payload: Any) -> object:
    """Each attempt has a context of its own, and the variables that Orbit sets there must end with it."""
    if not this_worker().has_celery_defaults:
        return run(ctx, payload)
    of_attempt = copy_context()
    for variable, value in getattr(_thread, "kept", ()):
        variable.set(value)
    try:
        return run(ctx, payload)
    finally:
        _thread.kept = [
            (variable, value)
            for variable, value in copy_context().items()
            if value is not of_attempt.get(variable, _UNSET) and not variable.name.startswith("orbit_")
        ]
