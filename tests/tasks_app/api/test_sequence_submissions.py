"""Sequences through the API: fields, batches and the waiting reason."""

import pytest

from tasks_app.domain.core.submission import submission
from tasks_app.states import TaskState
from tests.support.in_turn import in_turn
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller

K = {"sequence_key": "k"}


def batch(caller, tenant, **items):
    task = {"queue_id": tenant.queue_id, "handler": "h", "handler_version": "1", "payload_version": "1", "payload": 1}
    body = {"items": [{"idempotency_key": key, "task": task | fields} for key, fields in items.items()]}
    return caller.post("/v1/tasks:batch", body).data["items"]


def codes(results):
    return [result.get("error", {}).get("code") for result in results]


@pytest.mark.smoke
def test_a_waiting_task_names_the_failed_head_if_the_caller_may_see_it(tenant, caller):
    head, other_queue = f.id_of(f.in_state(tenant, TaskState.FAILED, **K)), tenant.queue()
    task = caller.submitted(queue_id=other_queue, sequence_on_failure="continue", **K)
    assert (task["state"], task["sequence_key"], task["sequence_on_failure"]) == ("SCHEDULED", "k", "continue")

    path, detail = f"/v1/tasks/{task['task_id']}", {**K, "halted": True}
    waiting = caller.get(path).data["task"]["waiting"]
    assert waiting == {"reason": "SEQUENCE", "detail": {**detail, "head_task_id": head, "head_state": "FAILED"}}
    assert Caller.of(tenant, queue_ids=[other_queue]).get(path).data["task"]["waiting"]["detail"] == detail


def test_only_a_temporary_refusal_holds_back_the_later_items_of_its_sequence(tenant, caller):
    batch(caller, tenant, repeated=K)
    full = {"queue_id": tenant.queue(max_unfinished=0), **K}
    results = batch(
        caller, tenant, invalid={"priority": 99, **K}, a=K, full=full, b=K, other={"sequence_key": "j"}, repeated=K, c=K
    )
    assert codes(results) == ["INVALID_ARGUMENT", None, "QUEUE_FULL", "QUEUE_FULL", None, None, "QUEUE_FULL"]
    assert results[3]["error"]["details"][0]["field"] == "sequence_key"


def test_both_fields_are_part_of_a_requests_content(tenant, caller):
    batch(caller, tenant, a=K, b=K, c=K)
    halts, continues = ({**K, "sequence_on_failure": value} for value in ("halt", "continue"))
    results = batch(caller, tenant, a=halts, b=continues, c={"sequence_key": "j"})
    assert codes(results) == [None, "IDEMPOTENCY_CONFLICT", "IDEMPOTENCY_CONFLICT"]


@in_turn(
    ("fields", "name"),
    [
        ({"sequence_key": ""}, "sequence_key"),
        ({"sequence_key": "x" * 129}, "sequence_key"),
        ({**K, "debounce": {"key": "d", "wait_ms": 1000}}, "sequence_key"),
        ({**K, "sequence_on_failure": "skip"}, "sequence_on_failure"),
        ({"sequence_on_failure": "continue"}, "sequence_on_failure"),
    ],
)
def test_an_invalid_field_is_named(tenant, caller, fields, name):
    (result,) = batch(caller, tenant, a=fields)
    assert [detail["field"] for detail in result["error"]["details"]] == [f"items[0].task.{name}"]


def test_a_temporary_refusal_holds_back_the_later_items_of_its_debounce_group(tenant, caller, monkeypatch):
    queue_id = tenant.queue(max_unfinished=1)
    blocker = f.submit(tenant, queue_id=queue_id)
    accept_some = submission.accept_some

    def accept_one_and_make_room(principal, submissions, **options):
        outcomes = accept_some(principal, submissions[:1], **options)
        f.cancel(tenant, blocker)
        return outcomes

    monkeypatch.setattr(submission, "accept_some", accept_one_and_make_room)
    same, other = ({"queue_id": queue_id, "debounce": {"key": key, "wait_ms": 60_000}} for key in "ab")

    results = batch(caller, tenant, older=same, newer=same, other=other)

    assert codes(results) == ["QUEUE_FULL", "QUEUE_FULL", None]
    assert results[1]["error"]["details"][0]["field"] == "debounce"
