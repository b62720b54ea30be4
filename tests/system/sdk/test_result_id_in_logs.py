"""The log of a Django task from the outbox contains the ID of its result."""

import logging
import secrets
from typing import Any

import pytest

from orbit_sdk import Context, OrbitClient, Worker
from tests.sdk.fake_api import a_task

RESULT_ID = "ab" * 16


def test_only_a_django_task_logs_a_result_id(orbit: OrbitClient, queue: str, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, logger="orbit_sdk")
    worker = Worker.from_credentials(orbit.credentials, queues=[queue])

    @worker.handler("h")
    def handle(ctx: Context, payload: Any) -> None:
        ctx.log.info("working")

    django_id, other_id = (
        orbit.submit_task(secrets.token_hex(8), a_task(queue, handler="h", payload=payload)).task_id
        for payload in ({"id": RESULT_ID, "args": [], "kwargs": {}, "priority": 0}, {"id": RESULT_ID})
    )
    with worker:
        for task_id in (django_id, other_id):
            orbit.wait_task(task_id, timeout=60)

    written, ended = (record for record in caplog.records if RESULT_ID in record.getMessage())
    assert (written.task_id, written.result_id) == (django_id, RESULT_ID)
    assert (ended.orbit_fields["task_id"], ended.orbit_fields["result_id"]) == (django_id, RESULT_ID)
