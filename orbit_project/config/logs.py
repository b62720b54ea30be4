"""Configures logging, with structlog in front of the standard library, and tracing with OpenTelemetry.

OpenTelemetry's library reads the standard `OTEL_…` variables itself.
"""

import contextlib
import logging
import sys
import traceback
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

import structlog
from django.conf import settings
from django.core.management import CommandError

from tasks_app.contract.version import VERSION
from tasks_app.observability import tracing
from tasks_app.observability.database_messages import without_data

# The processors that both structlog's events and the standard library's records pass through.
_SHARED: list[Any] = [
    structlog.contextvars.merge_contextvars,
    structlog.stdlib.add_log_level,
    structlog.stdlib.add_logger_name,
    structlog.processors.TimeStamper(fmt="iso", utc=True),
]
_renderers: list[Any] = []  # the last processors, which format a line; `logging_settings` chooses them

_ENDPOINT_VARIABLES = ("OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT")


def _without_request(logger: Any, method: str, event: dict[str, Any]) -> dict[str, Any]:
    """Removes the request that Django attaches to its records, because the query string must not be logged."""
    event.pop("request", None)
    return event


def _format_traceback(logger: Any, method: str, event: dict[str, Any]) -> dict[str, Any]:
    """Replaces `exc_info` with the traceback's text, without the data that a database's message can quote."""
    if exc_info := event.pop("exc_info", None):
        if exc_info is True:
            error = sys.exception()
        elif isinstance(exc_info, tuple):
            error = exc_info[1]
        else:
            error = exc_info
        if error is not None:
            event["exception"] = without_data("".join(traceback.format_exception(error)), error).rstrip()
    return event


def _escape_line_breaks(logger: Any, method: str, event: dict[str, Any]) -> dict[str, Any]:
    """Escapes unprintable characters, so that a caller's text cannot forge a log line (JSON escapes by itself)."""
    for key, value in event.items():
        if isinstance(value, str) and not value.isprintable() and key != "exception":
            event[key] = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in value)
    return event


class DirectLogger:
    """Writes the same lines as `logging` at a sixth of the cost. Use it for events that every request logs."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._stdlib_logger = logging.getLogger(name)

    def info(self, event: str, **fields: Any) -> None:
        if self._stdlib_logger.isEnabledFor(logging.INFO):
            now = datetime.now(UTC).isoformat().replace("+00:00", "Z")
            event_dict = {**fields, "event": event, "level": "info", "logger": self._name, "timestamp": now}
            for render in _renderers:
                event_dict = render(None, "info", event_dict)
            with contextlib.suppress(OSError):  # as in `logging`, a full disk drops the line but fails no request
                sys.stderr.write(f"{event_dict}\n")


def logging_settings(*, log_format: str, log_level: str) -> dict[str, Any]:
    """Returns Django's LOGGING. As side effects, it configures structlog and routes warnings to the log."""
    logging.captureWarnings(True)
    structlog.configure(
        processors=[
            structlog.stdlib.filter_by_level,
            *_SHARED,
            structlog.stdlib.PositionalArgumentsFormatter(),
            structlog.stdlib.ProcessorFormatter.wrap_for_formatter,
        ],
        logger_factory=structlog.stdlib.LoggerFactory(),
        wrapper_class=structlog.stdlib.BoundLogger,
        cache_logger_on_first_use=True,
    )
    if log_format == "json":
        _renderers[:] = [_format_traceback, structlog.processors.JSONRenderer(ensure_ascii=False)]
    else:
        colors = sys.stderr.isatty()
        plain = structlog.dev.plain_traceback
        console = structlog.dev.ConsoleRenderer(colors=colors, exception_formatter=plain)
        _renderers[:] = [_format_traceback, _escape_line_breaks, console]
    return {
        "version": 1,
        "disable_existing_loggers": False,
        "formatters": {
            "line": {
                "()": structlog.stdlib.ProcessorFormatter,
                "foreign_pre_chain": [*_SHARED, structlog.stdlib.ExtraAdder(), _without_request],
                "processors": [structlog.stdlib.ProcessorFormatter.remove_processors_meta, *_renderers],
            }
        },
        "handlers": {"stderr": {"class": "logging.StreamHandler", "formatter": "line"}},
        "root": {"handlers": ["stderr"], "level": log_level},
        "loggers": {
            # Django's own handlers would write the same lines twice, in another format.
            "django": {"handlers": [], "level": "INFO", "propagate": True},
            "django.server": {"handlers": [], "level": "INFO", "propagate": True},
            # Their access logs have the full URL, including the query string. Orbit's access log has ids instead.
            "daphne": {"level": "WARNING"},
            "django.channels": {"level": "WARNING"},
        },
    }


def is_tracing_enabled(environ: Mapping[str, str]) -> bool:
    is_off = environ.get("OTEL_SDK_DISABLED", "").lower() == "true" or environ.get("OTEL_TRACES_EXPORTER") == "none"
    return not is_off and any(environ.get(name) for name in _ENDPOINT_VARIABLES)


def start_tracing_if_enabled() -> None:
    if not settings.TRACES_WANTED:
        return
    try:
        from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
        from opentelemetry.sdk.resources import OTELResourceDetector, Resource
        from opentelemetry.sdk.trace import TracerProvider
        from opentelemetry.sdk.trace.export import BatchSpanProcessor
    except ImportError as missing:
        raise CommandError(
            f"OTEL_EXPORTER_OTLP_ENDPOINT is set, but {missing.name} is not installed: install requirements/otel.txt"
        ) from missing
    # Attributes passed to `create` override OTEL_SERVICE_NAME and OTEL_RESOURCE_ATTRIBUTES, so those are applied again.
    resource = Resource.create({"service.name": "orbit", "service.version": VERSION})
    provider = TracerProvider(resource=resource.merge(OTELResourceDetector().detect()))
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    tracing.start(provider.get_tracer("orbit", VERSION))
