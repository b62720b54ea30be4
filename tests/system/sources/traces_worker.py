import sys
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor

provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(OTLPSpanExporter()))
trace.set_tracer_provider(provider)
from orbit_sdk import OrbitClient, Worker

path, url, queue, task_id = sys.argv[1:]
with OrbitClient.from_credentials_file(path, url=url) as client:
    worker = Worker.from_credentials(client.credentials, queues=[queue])

    @worker.handler("echo", version="v1")
    def echo(ctx, payload):
        return payload

    with worker:
        assert client.wait_task(task_id, timeout=30).state == "SUCCEEDED"
