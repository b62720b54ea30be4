"""A client accepts a receipt only if it belongs to the key that was sent."""

import pytest

from orbit_sdk import BatchItem
from orbit_sdk.errors import UnverifiableResponse
from tests.sdk.fake_api import OTHER, a_task, accepted_object, batch_item, batch_object, task_object


@pytest.mark.parametrize(
    "send",
    [
        lambda client: client.submit_task("mine", a_task()),
        lambda client: client.replay_task("mine", OTHER),
        lambda client: client.trigger_plan("mine", OTHER),
    ],
    ids=["submit", "replay", "trigger"],
)
def test_a_receipt_for_another_key_is_not_accepted(api, client, send):
    task = task_object(replayed_from=OTHER, plan_id=OTHER)
    api.success(accepted_object(task=task, idempotency_key="theirs"), 201)
    api.success(accepted_object(task=task, idempotency_key="mine"), 201)

    with pytest.raises(UnverifiableResponse, match="another idempotency key"):
        send(client)
    assert send(client).task_id == task["task_id"]


def test_a_batch_result_for_another_key_is_not_accepted(api, client):
    api.success(batch_object([batch_item(0, idempotency_key="a"), batch_item(1, idempotency_key="theirs")]))

    with pytest.raises(UnverifiableResponse, match="item 1 belongs to another idempotency key"):
        client.submit_tasks([BatchItem("a", a_task()), BatchItem("b", a_task())])
