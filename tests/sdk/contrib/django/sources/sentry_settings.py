# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821
import logging
import sentry_sdk
import structlog
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport


class ToFile(Transport):
    def capture_envelope(self, envelope):
        for item in envelope.items:
            with open(f"sentry-{item.type}", "ab", buffering=0) as file:
                file.write(item.get_bytes() + b"\n")


def add_error(event, hint):
    event.setdefault("extra", {})["own"] = repr(hint.get("exc_info"))
    return event


sentry_sdk.init(
    "http://key@127.0.0.1/1",
    transport=ToFile,
    before_send=add_error,
    attach_stacktrace=True,
    traces_sample_rate=1,
    integrations=[LoggingIntegration(event_level=logging.ERROR)],
)
structlog.configure([structlog.processors.dict_tracebacks, structlog.processors.JSONRenderer()])
OPTIONS["MIDDLEWARE"] = ["jobs.tasks.choose_middleware"]
