"""A task continues the trace that enqueued it, on every way to Orbit."""

import secrets
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from opentelemetry import trace

from orbit_project.config.setting_values import OutboxConfig
from orbit_project.serving.outboxes import Outbox
from orbit_sdk import BatchItem, OrbitClient, SubmitTask, Worker
from orbit_sdk.contract.idempotency_keys import new_outbox_key
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import batches
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.relay import Relay
from tasks_app.models import Namespace, Task
from tests.support.sdk.relays import collected_database
from tests.tasks_app.factories import make_tenant

pytestmark = [pytest.mark.database, pytest.mark.each_engine]


@contextmanager
def new_trace() -> Iterator[str]:
    trace_id, span_id = secrets.token_hex(16), secrets.token_hex(8)
    context = trace.SpanContext(int(trace_id, 16), int(span_id, 16), False, trace.TraceFlags(1))
    with trace.use_span(trace.NonRecordingSpan(context)):
        yield f"00-{trace_id}-{span_id}-01"


def fill_outbox(queue: str) -> list[str | None]:
    """Write an entry in each way, and return the trace that each must continue."""
    task, key = SubmitTask(queue, "h", None), new_outbox_key()
    with new_trace() as with_key:
        outbox.add(key, task)
    with new_trace():
        outbox.add(key, task)  # The same call from another trace is no conflict.
    outbox.add(new_outbox_key(), task)
    with new_trace() as without_key:
        batches.add_new(new_outbox_key(), task)
    with new_trace() as in_bulk:
        entry = batches.NewEntry(new_outbox_key(), True, outbox.encode_request(task), 0)
        batches.add_many([entry])
    damaged = outbox.add(new_outbox_key(), task)
    OutboxEntry.objects.filter(pk=damaged.pk).update(traceparent="not,a\ntrace")
    return [with_key, None, without_key, in_bulk, None]


def relayed_ids() -> list[str]:
    return list(OutboxEntry.objects.order_by("id").values_list("task_id", flat=True))


def test_the_nodes_relay_keeps_the_trace_of_each_entry(transactional_db: None) -> None:
    namespace = Namespace.objects.get(namespace_id=make_tenant().namespace_id)
    expected = fill_outbox("work")

    Outbox(OutboxConfig(f"{namespace.application.name}/{namespace.name}", collected_database())).send()

    assert [Task.objects.get(task_id=task_id).traceparent for task_id in relayed_ids()] == expected


def test_a_worker_receives_the_trace_of_relayed_and_direct_submissions(transactional_db: None, orbit_server) -> None:
    with OrbitClient.from_credentials_file(orbit_server.aged.path, url=orbit_server.url) as client:
        queue = client.create_queue(f"traces-{secrets.token_hex(6)}").queue_id
        task, key = SubmitTask(queue, "h", None), new_outbox_key()
        relayed = fill_outbox(queue)
        Relay(client).run_once()
        with new_trace() as single:
            client.submit_task(key, task)
        with new_trace() as batch:
            items = client.submit_tasks([BatchItem(key, task), BatchItem(new_outbox_key(), task)]).items
        task_ids = [*relayed_ids(), *(item.receipt.task_id for item in items)]
        worker = Worker.from_credentials(client.credentials, queues=[queue])
        worker.handler("h")(lambda ctx, payload: ctx.task.traceparent)

        with worker:
            received = [client.wait_task(task_id, timeout=120).result for task_id in task_ids]

    assert received == [*relayed, single, batch]
