"""Runs one handler, and turns its result or exception into a report.

`execute` and `execute_coroutine` take the same steps. For a coroutine, `Context._await_handler` takes those that
surround the handler's call.
"""

import asyncio
import contextvars
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from types import FrameType
from typing import Any

from orbit_sdk.client import slot_waits
from orbit_sdk.contract.version import VERSION
from orbit_sdk.models import attempt_scope, workflow_calls
from orbit_sdk.worker import outcomes
from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.handling.handlers import Handler
from orbit_sdk.worker.handling.logs import writer
from orbit_sdk.worker.outcomes import Cancelled, Died, HandlerExit, Report, Suspended, Unknown, leaves_of
from orbit_sdk.worker.reporting.observers import errors_printed
from orbit_sdk.worker.running.thread_calls import awaiting_thread_calls
from orbit_sdk.worker.workflows.enqueues import BetweenSteps
from orbit_sdk.worker.workflows.steps import Steps

# An outcome is announced as a function that builds its report, because the worker rarely needs the report that early.
KnownOutcome = Callable[[], Report | None]
# The flag, `has_receivers`, says that a project's signal receivers run next. The worker then waits longer for the
# observers before it reports the outcome.
OnOutcome = Callable[[KnownOutcome, bool], object]


def execute(
    handler: Handler, context: Context, *, with_traceback: bool, on_outcome: OnOutcome = lambda *_: None
) -> Report:
    """Run a handler in this thread, with its own context variables. Never raises, not even for SystemExit."""
    finisher = _Finisher(context, with_traceback, on_outcome)
    return contextvars.copy_context().run(_execute, handler, context, finisher)


def _execute(handler: Handler, context: Context, finisher: _Finisher) -> Report:
    _begin(handler, context)
    _finisher.set(finisher)  # for `will_return` and `will_raise`
    # Steps and child keys both record where the handler runs, so that they can tell its other threads apart.
    if context._steps is not None:
        context._steps.place.enter_handler()
    with attempt_span(context) as span, context.task.masking():
        try:
            payload = handler.checked_payload(context.task.payload)
            with context._child_keys.in_handler(), as_workflow(context, when=handler.steps):
                result = handler.function(context, payload)
            # A wait ends the attempt by raising an exception. A handler that has caught it must not succeed.
            context.require_no_wait()
            report = finisher.conclude(outcomes.report_of_result(result))
        except BaseException as error:
            report = finisher.conclude_error(error)
        set_outcome(span, report.outcome)
        return report


async def execute_coroutine(
    handler: Handler, context: Context, *, with_traceback: bool, on_outcome: OnOutcome = lambda *_: None
) -> Report:
    _begin(handler, context)
    finisher = _Finisher(context, with_traceback, on_outcome)
    with attempt_span(context) as span, context.task.masking():
        try:
            payload = handler.checked_payload(context.task.payload)
            with as_workflow(context, when=handler.steps):
                async with awaiting_thread_calls(context):
                    result = await context._await_handler(handler.function(context, payload))
            report = finisher.conclude(outcomes.report_of_result(result))
        except BaseException as error:
            if isinstance(error, asyncio.CancelledError) and context.cancelled:
                report = finisher.conclude(Report("CANCELED"), error)
            else:
                report = finisher.conclude_error(error)
        set_outcome(span, report.outcome)
        return report


def _begin(handler: Handler, context: Context) -> None:
    writer.set(context._write_log)
    attempt_scope.begin(context.fencing_token, context.task.origin)
    slot_waits.begin(context.task.handler, lambda *args: context.log.warning(*args))  # Few tasks need `log`.
    context.task.sensitive |= handler.sensitive


def will_return(result: object, *, has_receivers: bool) -> None:
    """Announce the handler's result early, as a Django task does before it sends `task_finished`."""
    finisher = _finisher.get()
    if finisher is not None:
        finisher.announce(partial(outcomes.report_of_result, result), has_receivers)


def will_raise(error: BaseException, *, has_receivers: bool) -> None:
    """Like `will_return`, for the exception that the handler is about to raise."""
    finisher = _finisher.get()
    if finisher is not None:
        finisher.announce_error(_exception_to_report(error), has_receivers)


@dataclass
class _Finisher:
    """Announces an attempt's outcome and logs it. It clears the tracebacks' variables last, as logs may show them."""

    context: Context
    with_traceback: bool
    on_outcome: OnOutcome | None
    # The exception that a caller without a worker, such as a test, is handling. Its variables must not be freed.
    outer_error: BaseException | None = field(default_factory=sys.exception)

    def announce(self, outcome: KnownOutcome, has_receivers: bool = False) -> None:
        """Pass the outcome to the worker. Only the first call has an effect."""
        on_outcome, self.on_outcome = self.on_outcome, None
        if on_outcome is not None:
            on_outcome(outcome, has_receivers)

    def announce_error(self, error: BaseException, has_receivers: bool = False) -> Report:
        asked_to_stop = self.context.cancelled
        report = outcomes.report_of_exception(error, asked_to_stop=asked_to_stop, with_traceback=self.with_traceback)
        # A task's `retry_on` forbids a retry for exceptions that it omits, and requests one for those that it lists.
        if not self.context._may_retry:
            report = replace(report, retryable=False)
        elif self.context._retry_requested and report.outcome == "FAILED":
            report = replace(report, retry_requested=True)
        report = self._with_undoing(report)
        self.announce(lambda: report, has_receivers)
        return report

    def _with_undoing(self, report: Report) -> Report:
        has_undone = report.outcome == "CANCELED" and self.context._cancellation.has_undone
        return replace(report, has_undone=True) if has_undone else report

    def conclude(self, report: Report, *errors: BaseException) -> Report:
        report = self._with_undoing(report)
        self.announce(lambda: report)
        steps = self.context._steps
        step_errors = () if steps is None else steps.ending.close()
        # The context keeps the IdempotencyConflict errors of `ctx.publish` and those of steps, so they are freed too.
        release_locals(*errors, *self.context._conflicts, *step_errors, keep=self.outer_error)
        return report

    def conclude_error(self, raised: BaseException) -> Report:
        # This records the failure of a step, and turns a conflict between children into the error STEP_CHANGED.
        error = self.context._failure_of(_exception_to_report(raised))
        report = self.announce_error(error)
        _log_error(error, self.context)
        return self.conclude(report, raised, error)


_finisher: contextvars.ContextVar[_Finisher | None] = contextvars.ContextVar("orbit_finisher", default=None)


def _log_error(error: BaseException, context: Context) -> None:
    if not isinstance(error, HandlerExit | Cancelled | Unknown | Suspended | Died):
        context.log.error("the handler raised %s", type(error).__name__, exc_info=error)
    elif isinstance(error, Unknown) and isinstance(error.__cause__, Exception):
        context.log.error("%s left the outcome unknown", type(error.__cause__).__name__, exc_info=error)


def _exception_to_report(error: BaseException) -> BaseException:
    """Return the exception in a group that decides the outcome, or else `error` itself.

    An unknown outcome or a simulated crash comes first. A group that has only waits counts as one wait, and one that
    has only cancels and waits as a cancel.
    """
    leaves = leaves_of(error)
    for leaf in leaves:
        if isinstance(leaf, Unknown | Died):
            return leaf
    if all(isinstance(leaf, Suspended) for leaf in leaves):
        return outcomes.prevailing_snooze(leaves) or leaves[0]
    if all(isinstance(leaf, Suspended | Cancelled) for leaf in leaves):
        return next(leaf for leaf in leaves if isinstance(leaf, Cancelled))
    return error


def attempt_span(context: Context) -> AbstractContextManager[Any]:
    return _traced(context) if "opentelemetry.trace" in sys.modules else nullcontext()


@contextmanager
def _traced(context: Context) -> Iterator[Any]:
    stack = ExitStack()
    span = None
    with errors_printed("starting a span"):
        span = stack.enter_context(_span(context))
    try:
        yield span
    finally:
        with errors_printed("ending a span"):
            stack.close()


def _span(context: Context) -> AbstractContextManager[Any]:
    from opentelemetry import trace
    from opentelemetry.context import Context as Parent
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    task = context.task
    carrier = {} if task.traceparent is None else {"traceparent": task.traceparent}
    parent = TraceContextTextMapPropagator().extract(carrier, context=Parent())
    attributes: dict[str, str | int] = {
        "orbit.task_id": task.task_id,
        "orbit.attempt_id": context.attempt_id,
        "orbit.attempt": task.attempt,
        "orbit.handler": task.handler,
        "orbit.handler_version": task.handler_version,
    }
    tracer = trace.get_tracer("orbit_sdk", VERSION)
    return tracer.start_as_current_span("orbit attempt", parent, trace.SpanKind.CONSUMER, attributes)


def set_outcome(span: Any, outcome: str) -> None:
    if span is None:
        return
    with errors_printed("updating a span"):
        span.set_attribute("orbit.outcome", outcome)
        if outcome == "FAILED":
            from opentelemetry.trace import Status, StatusCode

            span.set_status(Status(StatusCode.ERROR))


def release_locals(*errors: BaseException, keep: BaseException | None = None) -> None:
    """Clear the finished frames of these exceptions and their causes, except `keep`, which is still being handled.

    An exception refers to its frames, and one of them usually refers back to it, in the SDK, asgiref or asyncio. Only a
    garbage collection would free such a cycle, and its timing ignores how large the objects are.

    `traceback.clear_frames` would miss the exception's causes and the callers of its frames. Dropping `__traceback__`
    frees nothing while a log handler keeps the record, and takes the traceback from code that kept the exception.
    """
    unvisited: list[BaseException | None] = list(errors)
    seen = {id(keep)}
    cleared: set[FrameType] = set()
    while unvisited:
        error = unvisited.pop()
        if error is None or id(error) in seen:
            continue
        seen.add(id(error))
        unvisited += [error.__cause__, error.__context__]
        if isinstance(error, BaseExceptionGroup):
            unvisited += error.exceptions
        frame: FrameType | None
        for frame, _ in traceback.walk_tb(error.__traceback__):
            # A frame keeps its callers alive, so they are cleared too, up to the first that is still running.
            while frame is not None and frame not in cleared and _clear(frame):
                cleared.add(frame)
                frame = frame.f_back


def _clear(frame: FrameType) -> bool:
    try:
        frame.clear()
    except RuntimeError:  # It is still running, or suspended.
        return False
    return True


def as_workflow(ctx: Context, *, when: bool) -> AbstractContextManager[None]:
    """Return the context for a workflow's own function, whose calls a later attempt must not repeat."""
    return _in_workflow(ctx, ctx._steps) if when and ctx._steps is not None else nullcontext()


@contextmanager
def _in_workflow(ctx: Context, steps: Steps) -> Iterator[None]:
    with workflow_calls.made_by(BetweenSteps(ctx._enqueues)), steps.ending.wait_before_errors():
        yield
