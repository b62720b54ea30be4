"""OpenTelemetry spans of accepted requests and claims, with the extra `otel`.

Until `start()` is called, nothing of OpenTelemetry is imported. Spans carry ids, and no payloads.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

_tracer: Any = None


def start(tracer: Any) -> None:
    global _tracer
    _tracer = tracer


@contextmanager
def request(method: str, traceparent: str | None) -> Iterator[Any]:
    if _tracer is None:
        yield None
        return
    from opentelemetry.trace import SpanKind

    span = _tracer.start_span(f"orbit {method}", context=_parent(traceparent), kind=SpanKind.SERVER)
    try:
        yield span
    finally:
        span.end()


def record_response(span: Any, *, route: str, status: int, request_id: str) -> None:
    if span is not None:
        span.update_name(f"orbit {route}")
        span.set_attributes({"http.route": route, "http.response.status_code": status, "orbit.request_id": request_id})
        if status >= 500:
            from opentelemetry.trace import Status, StatusCode

            span.set_status(Status(StatusCode.ERROR))


def ids_of(span: Any) -> tuple[str, str, str]:
    context = span.get_span_context()
    return f"{context.trace_id:032x}", f"{context.span_id:016x}", f"{int(context.trace_flags):02x}"


def claimed(offers: Iterable[Any], *, began_ns: int, ended_ns: int, session_id: str) -> None:
    """Records a claim's span for each offered task that has a trace, as a child of the span that submitted it."""
    if _tracer is None:
        return
    for offer in offers:
        if offer.traceparent is None:
            continue
        span = _tracer.start_span("orbit claim", context=_parent(offer.traceparent), start_time=began_ns)
        span.set_attributes({"orbit.task_id": offer.task.task_id, "orbit.attempt_id": offer.task.attempt_id or ""})
        span.set_attribute("orbit.session_id", session_id)
        span.end(ended_ns)


def _parent(traceparent: str | None) -> Any:
    from opentelemetry.context import Context
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    if traceparent is None:
        return Context()
    return TraceContextTextMapPropagator().extract({"traceparent": traceparent}, context=Context())
