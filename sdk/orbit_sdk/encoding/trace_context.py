"""Reads the caller's W3C trace context, so that a task continues the trace that enqueued it.

The context travels in headers, so it is no part of the content that an idempotency key stands for.
"""

import re
import sys
from collections.abc import Sequence

_TRACEPARENT = re.compile(r"00-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}")


def current_traceparent() -> str | None:
    if "opentelemetry.trace" not in sys.modules:
        return None
    from opentelemetry.trace import get_current_span

    span = get_current_span().get_span_context()
    return f"00-{span.trace_id:032x}-{span.span_id:016x}-{span.trace_flags:02x}" if span.is_valid else None


def trace_headers(of_items: Sequence[str | None]) -> dict[str, str]:
    """The headers for the current span and for a batch's items.

    As the standard asks, an item's invalid context is ignored. It keeps its position, as an empty string.
    """
    headers = {}
    if current := current_traceparent():
        headers["traceparent"] = current
    valid = [context if context and _TRACEPARENT.fullmatch(context) else "" for context in of_items]
    if any(valid):
        headers["Orbit-Item-Traceparents"] = ",".join(valid)
    return headers
