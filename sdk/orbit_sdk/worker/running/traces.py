"""Records a span for each attempt, in its submitter's trace, if the program has already imported OpenTelemetry."""

import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

from orbit_sdk.contract.version import VERSION
from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.reporting.observers import errors_printed


@contextmanager
def attempt_span(context: Context) -> Iterator[Any]:
    if "opentelemetry.trace" not in sys.modules:
        yield None
        return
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
