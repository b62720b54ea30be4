"""Runs one handler and turns its result or exception into a report."""

import asyncio
import contextvars
from dataclasses import replace

from orbit_sdk import attempt_scope
from orbit_sdk.worker import outcomes
from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.handling.handlers import Handler
from orbit_sdk.worker.handling.logs import writer
from orbit_sdk.worker.outcomes import Died, HandlerExit, Report, Suspended, Unknown
from orbit_sdk.worker.running.traces import attempt_span, set_outcome


def execute(handler: Handler, context: Context, *, with_traceback: bool) -> Report:
    """Run a handler in this thread. Never raises, not even for SystemExit: a handler must not end its worker.

    What the handler sets in context variables, such as Django's active language and time zone, ends with it.
    """
    return contextvars.copy_context().run(_execute, handler, context, with_traceback=with_traceback)


def _execute(handler: Handler, context: Context, *, with_traceback: bool) -> Report:
    writer.set(context._write_log)
    attempt_scope.begin(context.fencing_token, context.task.origin)
    with attempt_span(context) as span:
        try:
            payload = handler.checked_payload(context.task.payload)
            result = handler.function(context, payload)
            context.require_no_wait()
            report = outcomes.report_of_result(result)
        except BaseException as error:
            report = _report_of_error(error, context, with_traceback=with_traceback)
        set_outcome(span, report.outcome)
        return report


async def execute_coroutine(handler: Handler, context: Context, *, with_traceback: bool) -> Report:
    """Run a coroutine handler. A cancellation that Orbit asked for is CANCELED; any other is a failure."""
    writer.set(context._write_log)
    attempt_scope.begin(context.fencing_token, context.task.origin)
    with attempt_span(context) as span:
        try:
            payload = handler.checked_payload(context.task.payload)
            result = await context._await_handler(handler.function(context, payload))
            report = outcomes.report_of_result(result)
        except BaseException as error:
            stopped = isinstance(error, asyncio.CancelledError) and context.cancelled
            report = Report("CANCELED") if stopped else _report_of_error(error, context, with_traceback=with_traceback)
        set_outcome(span, report.outcome)
        return report


def _report_of_error(error: BaseException, context: Context, *, with_traceback: bool) -> Report:
    error = context._failure_of(_exception_to_report(error))
    if not isinstance(error, HandlerExit | Unknown | Suspended | Died):
        context.log.error("the handler raised %s", type(error).__name__, exc_info=error)
    elif isinstance(error, Unknown) and isinstance(error.__cause__, Exception):
        context.log.error("%s left the outcome unknown", type(error.__cause__).__name__, exc_info=error)
    report = outcomes.report_of_exception(error, asked_to_stop=context.cancelled, with_traceback=with_traceback)
    return report if context._may_retry else replace(report, retryable=False)


def _exception_to_report(error: BaseException) -> BaseException:
    """Choose the exception to report for a TaskGroup: any Unknown or Died, a wait if all are waits, or the group."""
    leaves = _leaves(error)
    for leaf in leaves:
        if isinstance(leaf, Unknown | Died):
            return leaf
    return leaves[0] if all(isinstance(leaf, Suspended) for leaf in leaves) else error


def _leaves(error: BaseException) -> list[BaseException]:
    if not isinstance(error, BaseExceptionGroup):
        return [error]
    return [leaf for one in error.exceptions for leaf in _leaves(one)]
