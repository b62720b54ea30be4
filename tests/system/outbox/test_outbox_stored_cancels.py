"""Both relays deliver each form of cancel that a release up to 1.10.0 has stored, with the meaning that it had."""

import pytest
from django.db import transaction

from orbit_sdk.contract.outbox.tree_cancels import CancelRequest, request_of
from orbit_sdk.contrib.django.models import OutboxCommand
from tests.support.sdk.relays import SendBatch
from tests.support.sdk.relays import send as send
from tests.system.outbox.test_outbox_order import call, cancel

pytestmark = pytest.mark.database
STORED = {
    "null": CancelRequest(None, "TASK"),
    '"why"': CancelRequest("why", "TASK"),
    '{"tree":{"reason":null}}': CancelRequest(None, "TREE"),
    '{"tree":{"reason":"why","scope":"TAGGED"}}': CancelRequest("why", "TAGGED"),
}


@pytest.mark.parametrize("payload", STORED)
def test_a_stored_cancel_is_delivered(send: SendBatch, payload: str) -> None:
    call("sent", tags=["t"])
    send()
    call("unsent", tags=["t"])
    cancel("unsent")
    with transaction.atomic():
        cancel("sent")
        OutboxCommand.objects.update(payload=payload)

    send()

    assert not OutboxCommand.objects.exists()
    assert request_of("reference", payload) == STORED[payload]
