"""A flow that is canceled just before it submits its parts."""

import secrets
from collections.abc import Sequence

import pytest

from orbit_sdk import OrbitClient, RetryPolicy, SubmitTask, Worker
from orbit_sdk.models.batches import BatchItem
from orbit_sdk.worker.workflows.publishing import ChildPublisher


def test_it_ends_canceled_and_has_no_parts(orbit: OrbitClient, monkeypatch: pytest.MonkeyPatch) -> None:
    queue_id = orbit.create_queue(f"flow-{secrets.token_hex(6)}").queue_id
    part = {"handler": "part", "handler_version": "v1", "queue": queue_id, "args": [], "kwargs": {}}
    flow = SubmitTask(queue_id, "orbit.flow", {"flow": {"group": [part, part]}}, retry=RetryPolicy.safe())
    flow_id = orbit.submit_task(f"flow-{secrets.token_hex(6)}", flow).task_id
    publish_all = ChildPublisher.publish_all

    def cancel_and_publish(publisher: ChildPublisher, items: Sequence[BatchItem]) -> list[str]:
        orbit.cancel_task(flow_id, orbit.get_task(flow_id).revision)
        return publish_all(publisher, items)

    monkeypatch.setattr(ChildPublisher, "publish_all", cancel_and_publish)
    worker = Worker.from_credentials(orbit.credentials, queues=[queue_id])
    worker.handler("part")(lambda ctx, payload: None)
    worker.start()
    try:
        ended = orbit.wait_task(flow_id, timeout=30)
    finally:
        worker.close()

    assert (ended.state, list(orbit.list_tasks(parent_task_id=flow_id))) == ("CANCELED", [])
