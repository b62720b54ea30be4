"""Log handlers that show local variables get a sensitive task's traceback, but not its arguments."""

import io
import logging
import pickle
from contextlib import closing

import pytest
import sentry_sdk
import structlog
from django.views.debug import ExceptionReporter
from sentry_sdk.integrations.logging import EventHandler
from structlog.dev import ConsoleRenderer
from structlog.processors import JSONRenderer, dict_tracebacks
from structlog.stdlib import ProcessorFormatter

from orbit_sdk import App, Config
from orbit_sdk.testing import orbit_in_memory
from orbit_sdk.worker.reporting.masking.scopes import masked, masking

SECRET = "-".join(["s3cret", "77f0a1b2"])  # Reports quote the source.
RENDERERS = {"json": [dict_tracebacks, JSONRenderer()], "rich": [ConsoleRenderer(colors=False)]}


def send_link(link):
    derived = link.upper()
    error = KeyError(link, len(derived))
    error.add_note(link)
    try:
        raise ExceptionGroup(link, [error])
    except ExceptionGroup as group:
        raise ValueError(link) from group


@pytest.fixture
def output():
    before = structlog.get_config()
    yield io.StringIO()
    structlog.configure(**before)


@pytest.mark.parametrize("renderer", RENDERERS)
@pytest.mark.parametrize("route", ["structlog", "both", "logging"])
def test_structlog_shows_the_frames_without_the_argument(output, renderer, route):
    standard, handler = logging.Logger("shop"), logging.StreamHandler(output)
    handler.setFormatter(
        ProcessorFormatter(processors=[ProcessorFormatter.remove_processors_meta, *RENDERERS[renderer]])
    )
    standard.addHandler(handler)
    structlog.configure([ProcessorFormatter.wrap_for_formatter] if route == "both" else list(RENDERERS[renderer]))
    target = standard if route == "both" else structlog.PrintLogger(output)
    log = standard if route == "logging" else structlog.wrap_logger(target, wrapper_class=structlog.BoundLogger).bind()

    with masking([SECRET], when=True):
        try:
            send_link(SECRET)
        except ValueError:
            log.error(f"not sent: {SECRET}", exc_info=True)

    assert SECRET not in output.getvalue().lower()
    assert all(text in output.getvalue() for text in ("not sent: ***", "send_link", "ValueError", "ExceptionGroup"))


@pytest.mark.parametrize("submit", [lambda task: task.delay(SECRET), lambda task: task.enqueue_many([([SECRET], {})])])
def test_an_error_from_submitting_is_masked_wherever_it_is_logged(caplog, submit):
    @App(Config(default_queue="default")).task(sensitive=True, unique=send_link)
    def reset(link): ...

    with pytest.raises(ValueError, match=SECRET) as raised:
        submit(reset)
    logging.getLogger("shop").error("not submitted", exc_info=raised.value)

    frames = ExceptionReporter(None, *caplog.records[-1].exc_info).get_traceback_frames()
    assert "raise ValueError(link) from group" in str(frames)
    assert SECRET not in (str(frames) + caplog.text).lower()


def test_a_pickled_exception_does_not_take_the_arguments_along():
    with pytest.raises(ValueError) as raised, masking([SECRET], when=True):
        raise ValueError("refused")

    assert SECRET.encode() not in pickle.dumps(raised.value)


def test_a_shortened_argument_is_masked():
    with masking([SECRET], when=True):
        assert masked(f"connecting... with {SECRET[:10]}...") == "connecting... with ***..."


@pytest.mark.smoke
def test_the_middleware_sends_sentry_one_masked_event(monkeypatch):
    events = []

    class ToList(sentry_sdk.Transport):
        def capture_envelope(self, envelope):
            events.extend(filter(None, [envelope.get_event()]))

    app = App(Config(default_queue="default", middleware=["orbit_sdk.contrib.sentry.report_to_sentry"]))
    task = app.task(sensitive=True)(send_link)
    client = sentry_sdk.Client("http://key@127.0.0.1/1", transport=ToList, default_integrations=False)
    monkeypatch.setattr(sentry_sdk.Scope.get_global_scope(), "client", client)
    with closing(client), orbit_in_memory() as orbit:
        task.delay(SECRET)
        orbit.run_pending(app)

    (event,) = events
    assert event["tags"]["task"] == task.name
    assert SECRET not in str(event).lower()


@pytest.mark.parametrize(
    "options",
    [
        {"ignore_errors": [KeyError]},
        {"ignore_errors": ["OSError", LookupError]},
        {"ignore_errors": ["KeyError"]},
        {"ignore_errors": ["builtins.KeyError"]},
        {"error_sampler": lambda event, hint: not isinstance(hint["exc_info"][1], KeyError)},
        {"before_send": lambda event, hint: None if hint["exc_info"][0] is KeyError else event},
    ],
)
def test_the_filters_of_sentry_see_the_class_of_a_logged_exception(monkeypatch, options):
    events = []

    class ToList(sentry_sdk.Transport):
        def capture_envelope(self, envelope):
            events.extend(filter(None, [envelope.get_event()]))

    client = sentry_sdk.Client("http://key@127.0.0.1/1", transport=ToList, default_integrations=False, **options)
    monkeypatch.setattr(sentry_sdk.Scope.get_global_scope(), "client", client)
    log = logging.Logger("shop")
    log.addHandler(EventHandler())
    with closing(client), masking([SECRET], when=True):
        for kind in (KeyError, ValueError):
            log.error("not sent", exc_info=kind(SECRET))

    assert [event["exception"]["values"][0]["type"] for event in events] == ["ValueError"]
    assert SECRET not in str(events)
