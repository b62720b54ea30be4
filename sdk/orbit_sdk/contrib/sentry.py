"""The middleware that reports failed attempts to Sentry. It needs sentry-sdk 2 or later."""

from asyncio import CancelledError
from collections.abc import Iterator
from contextlib import contextmanager

import sentry_sdk

from orbit_sdk.tasks.execution import is_simulated_crash, is_suspension
from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.outcomes import Cancelled, Retry

__all__ = ["report_to_sentry"]


@contextmanager
def report_to_sentry(context: Context) -> Iterator[None]:
    """Send one event for an attempt that raises an exception or times out, and tag its events with the task."""
    with sentry_sdk.isolation_scope() as scope:
        scope.clear_breadcrumbs()  # They belong to the worker's earlier tasks.
        scope.set_tag("task", context.task.handler)
        scope.set_context("task", {"id": context.task.task_id, "attempt": context.attempt})
        try:
            yield
        except BaseException as error:
            if _is_failure(error, context):
                sentry_sdk.capture_exception(error)
            raise


def _is_failure(error: BaseException, context: Context) -> bool:
    """A retry, a wait and a test's simulated crash are no failures."""
    if isinstance(error, Cancelled | CancelledError):
        # A cancellation is a failure only if nobody asked the attempt to stop (None), or if it timed out.
        return context.cancel_reason in (None, "ATTEMPT_TIMEOUT")
    return not isinstance(error, Retry) and not is_suspension(error) and not is_simulated_crash(error)
