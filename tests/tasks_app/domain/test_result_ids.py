"""The `result_id` of a webhook's message, for each kind of caller."""

import json

import pytest

from tasks_app.contract.idempotency_keys import new_direct_key, new_outbox_key
from tasks_app.contract.rulings import Report
from tasks_app.domain.controls.replays import replay
from tasks_app.domain.core.records.references import reference_of
from tasks_app.domain.upkeep.erasure import erase_due
from tasks_app.domain.webhooks.deliveries import result_id_of
from tasks_app.models import Task
from tests.support.domain.webhooks import end
from tests.tasks_app.factories import submit

REFERENCE = reference_of("order-1")
CALL = {"args": [], "kwargs": {}, "priority": 0}
DJANGO = {"key": "order-1", "payload": json.dumps({"id": REFERENCE, **CALL})}


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        pytest.param(DJANGO, REFERENCE, id="outbox", marks=pytest.mark.smoke),
        pytest.param({"key": "order-1", "payload": json.dumps(CALL)}, None, id="direct"),
        pytest.param({"key": new_direct_key()}, None, id="direct App"),
        pytest.param({"key": "order-1", "payload": json.dumps({"id": "a" * 32})}, REFERENCE, id="user's data"),
    ],
)
def test_a_task_and_its_replay_have_the_id_that_the_caller_got(tenant, fields, expected):
    original = end(tenant, Report.FAILED, **fields)

    again = replay(tenant.principal, original, key="again").task_id

    assert result_id_of(original) == result_id_of(again) == (expected or original)


def test_a_replay_keeps_it_without_its_original(tenant):
    again = replay(tenant.principal, end(tenant, Report.FAILED, **DJANGO), key="again").task_id
    pruned = "0" * 32
    Task.objects.filter(pk=again).update(replayed_from=pruned)

    assert (result_id_of(again), result_id_of(pruned)) == (REFERENCE, None)


def test_an_erased_task_keeps_it(tenant):
    task_id = end(tenant, sensitive=True, **DJANGO)
    of_celery = submit(tenant, key=new_outbox_key("celery-id"), handler_version="celery", payload="null")

    erase_due()

    assert Task.objects.get(pk=task_id).payload == "null"
    assert (result_id_of(task_id), result_id_of(of_celery)) == (REFERENCE, "celery-id")


def test_a_unique_task_has_that_of_its_first_call(tenant):
    submit(tenant, key="order-1", unique_key="same")

    assert result_id_of(submit(tenant, key=new_direct_key(), unique_key="same")) == REFERENCE
