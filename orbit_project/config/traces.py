"""Turns on tracing when the standard `OTEL_…` variables of OpenTelemetry ask for it.

OpenTelemetry's library reads those variables itself. The library is imported only if an exporter endpoint is set.
"""

from collections.abc import Mapping

from django.conf import settings
from django.core.management import CommandError

from tasks_app.contract.version import VERSION
from tasks_app.observability import tracing

_ENDPOINT_VARIABLES = ("OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT")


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
    # The span processor flushes at the end of the process.
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    tracing.start(provider.get_tracer("orbit", VERSION))
