"""Submit, claim and run in one trace, over a real node, a real worker and an OTLP/HTTP receiver on loopback."""

import http.server
import secrets
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from orbit_project.config.logs import is_tracing_enabled, start_tracing_if_enabled
from tasks_app.contract.version import VERSION
from tasks_app.observability import tracing
from tests.support.api import Api, task_request
from tests.support.fixtures import RunningOrbit
from tests.support.programs import program_source
from tests.support.python import run_python
from tests.support.receiver import complete_body
from tests.support.server import ROOT, orbit_environ
from tests.support.waiting import eventually

SECRET = "a-payload-that-no-span-may-hold"
WORKER = program_source(__file__, "traces_worker")


class Receiver:
    """Takes spans as OTLP over HTTP."""

    def __init__(self) -> None:
        self.spans: list[Any] = []
        self.resources: list[dict[str, Any]] = []
        self.bodies: list[bytes] = []
        receiver = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

                if (body := complete_body(self)) is None:
                    return
                receiver.bodies.append(body)
                for resource in ExportTraceServiceRequest.FromString(body).resource_spans:
                    receiver.resources.append(attributes(resource.resource))
                    receiver.spans += [span for scope in resource.scope_spans for span in scope.spans]
                self.send_response(200)
                self.end_headers()

            def log_message(self, *_: Any) -> None:
                """Quiet."""

        self.server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    @property
    def environ(self) -> dict[str, str]:
        return {
            "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{self.server.server_port}",
            "OTEL_EXPORTER_OTLP_COMPRESSION": "none",
            "OTEL_BSP_SCHEDULE_DELAY": "100",
        }

    def of(self, trace_id: str) -> dict[str, Any]:
        """The spans of a trace by name."""
        return {span.name: span for span in self.spans if span.trace_id.hex() == trace_id}


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    pytest.importorskip("opentelemetry.sdk", reason="the extra otel is not installed: requirements/otel.txt")
    one = Receiver()
    yield one
    one.server.shutdown()
    one.server.server_close()


@pytest.mark.slow
@pytest.mark.smoke
def test_submit_claim_and_run_are_one_trace(receiver: Receiver, start_orbit_server: Callable[..., RunningOrbit]):
    # In that order the receiver outlives the node, which would otherwise retry its last export while it stops.
    orbit = start_orbit_server(**receiver.environ)
    trace_id, span_id = secrets.token_hex(16), secrets.token_hex(8)
    with Api(orbit.url, orbit.aged.token) as api:
        queue = api.make_queue()
        body = task_request(queue["queue_id"], payload={"s": SECRET})
        sent = api.post("/v1/tasks", body, key="k", headers={"traceparent": f"00-{trace_id}-{span_id}-01"}).expect(201)
        task_id = sent.data["task"]["task_id"]
    arguments = (str(orbit.aged.path), orbit.url, queue["queue_id"], task_id)
    done = run_python("-c", WORKER, *arguments, env=receiver.environ, cwd=ROOT, timeout=90)
    assert done.returncode == 0, done.stderr
    names = ("orbit POST /v1/tasks", "orbit claim", "orbit attempt")
    eventually(lambda: set(names) <= set(receiver.of(trace_id)), 30)
    found = receiver.of(trace_id)
    submit, claim, attempt = (found[name] for name in names)
    assert submit.parent_span_id.hex() == span_id
    assert claim.parent_span_id == attempt.parent_span_id == submit.span_id
    assert sent.headers["traceparent"] == f"00-{trace_id}-{submit.span_id.hex()}-01"
    for span in (claim, attempt):
        assert attributes(span)["orbit.task_id"] == task_id
    assert attributes(claim)["orbit.attempt_id"] == attributes(attempt)["orbit.attempt_id"]
    assert attributes(attempt)["orbit.outcome"] == "SUCCEEDED"
    assert attributes(submit)["http.response.status_code"] == 201
    assert submit.end_time_unix_nano <= attempt.start_time_unix_nano
    everything = b"".join(receiver.bodies)
    assert SECRET.encode() not in everything
    assert orbit.aged.token.encode() not in everything


@pytest.mark.parametrize(
    ("environ", "service"),
    [
        ({}, ("orbit", VERSION)),
        ({"OTEL_SERVICE_NAME": ""}, ("orbit", VERSION)),
        ({"OTEL_SERVICE_NAME": "jobs"}, ("jobs", VERSION)),
        ({"OTEL_RESOURCE_ATTRIBUTES": "service.name=jobs,service.version=7"}, ("jobs", "7")),
        ({"OTEL_RESOURCE_ATTRIBUTES": "deployment.environment.name=test"}, ("orbit", VERSION)),
    ],
)
def test_spans_name_the_service_unless_the_standard_variables_do(receiver, settings, monkeypatch, environ, service):
    for name, value in {**receiver.environ, **environ}.items():
        monkeypatch.setenv(name, value)
    settings.TRACES_WANTED = True
    tracers: list[Any] = []
    monkeypatch.setattr(tracing, "start", tracers.append)
    start_tracing_if_enabled()
    tracers[0].start_span("example").end()
    tracers[0].span_processor.shutdown()  # exports the span
    (resource,) = receiver.resources
    assert (resource["service.name"], resource["service.version"]) == service


def attributes(span: Any) -> dict[str, Any]:
    return {one.key: getattr(one.value, one.value.WhichOneof("value")) for one in span.attributes}


@pytest.mark.parametrize(
    ("environ", "wanted"),
    [
        ({}, False),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": ""}, False),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "http://h:4318"}, True),
        ({"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "http://h:4318/v1/traces"}, True),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "http://h:4318", "OTEL_SDK_DISABLED": "true"}, False),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "http://h:4318", "OTEL_TRACES_EXPORTER": "none"}, False),
    ],
)
def test_the_standard_variables_turn_traces_on_and_off(environ: dict[str, str], wanted: bool):
    assert is_tracing_enabled(environ) is wanted


def test_without_the_variables_nothing_of_opentelemetry_is_imported():
    program = (
        "import sys, os; os.environ['DJANGO_SETTINGS_MODULE'] = 'orbit_project.settings';"
        "import django; django.setup();"
        "import orbit_project.urls, orbit_project.serving.roles, orbit_sdk.worker.runtime;"
        "from orbit_project.config.logs import start_tracing_if_enabled; start_tracing_if_enabled();"
        "sys.exit(any(name.split('.')[0] == 'opentelemetry' for name in sys.modules))"
    )
    assert run_python("-c", program, env={"ORBIT_DEBUG": "1"}, cwd=ROOT, timeout=60).returncode == 0


def test_traces_that_are_wanted_without_the_extra_stop_a_node_with_what_to_install(tmp_path: Any):
    (tmp_path / "opentelemetry").mkdir()
    (tmp_path / "opentelemetry/__init__.py").write_text("raise ImportError(name='opentelemetry')")
    environ = orbit_environ(f"sqlite:///{tmp_path}/x.sqlite3", OTEL_EXPORTER_OTLP_ENDPOINT="http://127.0.0.1:9")
    program = "import runpy, sys; sys.path.insert(0, sys.argv.pop(1)); runpy.run_path('manage.py', run_name='__main__')"
    serve = ("orbit_serve", "--bind", "127.0.0.1:0")
    done = run_python("-c", program, str(tmp_path), *serve, env=environ, cwd=ROOT, timeout=120)
    assert done.returncode == 1
    assert "opentelemetry is not installed: install requirements/otel.txt" in done.stderr
