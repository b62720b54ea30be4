"""Reads the caller's W3C trace context, so that a task continues the trace that enqueued it.

The context travels in headers and not in the task. It is therefore no part of the content that an idempotency key
stands for, and a server that does not know a header ignores it.
"""

import re
import sys
from collections.abc import Sequence

_TRACEPARENT = re.compile(r"00-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}")


def current_traceparent() -> str | None:
    """The context of the current span, if any. OpenTelemetry is used only if the program has imported it."""
    if "opentelemetry.trace" not in sys.modules:
        return None
    from opentelemetry.trace import get_current_span

    span = get_current_span().get_span_context()
    return f"00-{span.trace_id:032x}-{span.span_id:016x}-{span.trace_flags:02x}" if span.is_valid else None


def trace_headers(of_items: Sequence[str | None]) -> dict[str, str]:
    """The headers for the current span and for a batch's items. As the standard asks, invalid contexts are ignored.

    `of_items` has the traceparent of each item. An item without a valid one keeps its position, as an empty string.
    """
    headers = {}
    if current := current_traceparent():
        headers["traceparent"] = current
    valid = [context if context and _TRACEPARENT.fullmatch(context) else "" for context in of_items]
    if any(valid):
        headers["Orbit-Item-Traceparents"] = ",".join(valid)
    return headers
