"""POST /v1/tasks:batch."""

import dataclasses
from types import SimpleNamespace
from typing import Any

import pytest
from django.db import OperationalError, connection

from tasks_app.api.views import task_views
from tasks_app.domain.core.submission import submission
from tasks_app.domain.tenants import credentials
from tasks_app.errors import Unavailable
from tasks_app.models import Credential, CredentialQueue
from tasks_app.observability.telemetry import DATABASE_RETRIES
from tests.support.in_turn import in_turn
from tests.tasks_app import factories
from tests.tasks_app.api.callers import ABSENT, Answer, Caller
from tests.tasks_app.concurrency import connect_outside
from tests.tasks_app.factories import Tenant

PATH = "/v1/tasks:batch"


def item(caller: Caller, key: str, **members: Any) -> dict[str, Any]:
    return {"idempotency_key": key, "task": caller.task_body(**members)}


def send(caller: Caller, *items: dict[str, Any]) -> Answer:
    return caller.post(PATH, {"items": list(items)})


def numbered(caller: Caller, count: int) -> list[dict[str, Any]]:
    return [item(caller, f"k-{n}") for n in range(count)]


def statuses(answer: Answer) -> list[str]:
    return [result["status"] for result in answer.data["items"]]


def codes(answer: Answer) -> list[str | None]:
    return [result.get("error", {}).get("code") for result in answer.data["items"]]


def test_each_input_has_one_result_in_order_with_its_index_and_receipt(caller: Caller):
    answer = send(caller, *numbered(caller, 32)).expect(200)
    results = answer.data["items"]
    assert [(result["index"], result["idempotency_key"]) for result in results] == [(n, f"k-{n}") for n in range(32)]
    assert statuses(answer) == ["ACCEPTED"] * 32
    assert set(results[0]) == {"index", "idempotency_key", "status", "receipt"}
    assert set(results[0]["receipt"]) == {"task_id", "queue_id", "revision", "created_at", "deduplicated"}
    assert answer.data["summary"] == {"accepted": 32, "rejected": 0, "unknown": 0, "not_attempted": 0}
    created = [result["receipt"]["created_at"] for result in answer.data["items"]]
    assert created == sorted(created)


@pytest.mark.smoke
def test_a_batch_of_new_repeat_conflict_over_quota_and_malformed_gives_one_verdict_each_and_the_same_again(
    caller: Caller, tenant: Tenant
):
    full = tenant.queue(max_unfinished=0)
    caller.submit(key="repeat").expect(201)
    caller.submit(key="conflict").expect(201)
    items = [
        item(caller, "new"),
        item(caller, "repeat"),
        item(caller, "conflict", payload={"n": 2}),
        item(caller, "over-quota", queue_id=full),
        item(caller, "malformed", handler=""),
    ]
    answer = send(caller, *items).expect(200)
    assert statuses(answer) == ["ACCEPTED", "ACCEPTED", "REJECTED", "REJECTED", "REJECTED"]
    assert codes(answer) == [None, None, "IDEMPOTENCY_CONFLICT", "QUEUE_FULL", "INVALID_ARGUMENT"]
    assert [answer.data["items"][n]["receipt"]["deduplicated"] for n in (0, 1)] == [False, True]
    assert answer.data["summary"] == {"accepted": 2, "rejected": 3, "unknown": 0, "not_attempted": 0}
    assert "Retry-After" not in answer.headers
    again = send(caller, *items).expect(200)
    assert (statuses(again), codes(again)) == (statuses(answer), codes(answer))
    for n in (0, 1):
        assert again.data["items"][n]["receipt"] == {**answer.data["items"][n]["receipt"], "deduplicated": True}


def test_a_quota_refusal_of_an_item_carries_its_hint(caller: Caller, tenant: Tenant):
    factories.change_queue(tenant, max_unfinished=1)
    answer = send(caller, item(caller, "a"), item(caller, "b")).expect(200)
    message = "queue unfinished task limit reached; retry later using the original identity"
    error = {"code": "QUEUE_FULL", "message": message, "retry_after_ms": 1000}
    assert answer.data["items"][1] == {"index": 1, "idempotency_key": "b", "status": "REJECTED", "error": error}
    factories.set_quotas(tenant, max_unfinished=1)
    factories.change_queue(tenant, max_unfinished=None)
    assert send(caller, item(caller, "c")).data["items"][0]["error"]["code"] == "APPLICATION_FULL"


@in_turn(
    ("members", "code", "field"),
    [
        ({"handler": ""}, "INVALID_ARGUMENT", "items[1].task.handler"),
        ({"priority": 10}, "INVALID_ARGUMENT", "items[1].task.priority"),
        ({"priority": 10**30}, "INVALID_ARGUMENT", "items[1].task.priority"),
        ({"delay_ms": 10, "expires_in_ms": 5}, "INVALID_ARGUMENT", "items[1].task.expires_in_ms"),
        ({"available_at": "2999-01-01T00:00:00Z"}, "INVALID_ARGUMENT", "items[1].task.available_at"),
        ({"retry": {"mode": "SOMETIMES"}}, "INVALID_ARGUMENT", "items[1].task.retry.mode"),
        ({"payload": "x" * 262_145}, "PAYLOAD_TOO_LARGE", "items[1].task.payload"),
        ({"queue_id": ABSENT}, "NOT_FOUND", "queue_id"),
        ({"parent_task_id": ABSENT, "parent_fencing_token": "1"}, "FAILED_PRECONDITION", "parent_fencing_token"),
    ],
)
def test_a_semantic_refusal_is_the_item_s_own_and_the_others_continue(
    members: dict[str, Any], code: str, field: str, caller: Caller
):
    answer = send(caller, item(caller, "a"), item(caller, "b", **members), item(caller, "c")).expect(200)
    assert statuses(answer) == ["ACCEPTED", "REJECTED", "ACCEPTED"]
    refused = answer.data["items"][1]
    assert set(refused) == {"index", "idempotency_key", "status", "error"}
    assert refused["error"]["code"] == code
    assert refused["error"]["details"][0]["field"] == field


@in_turn(
    "change",
    [
        lambda items: items.clear(),
        lambda items: items.extend(items[0] | {"idempotency_key": f"n-{n}"} for n in range(32)),
        lambda items: items[1].update(idempotency_key="a"),
        lambda items: items[1].pop("task"),
        lambda items: items[1]["task"].update(unknown=1),
        lambda items: items[1]["task"].update(priority=None),
    ],
)
def test_a_structural_fault_of_any_item_refuses_the_whole_batch_and_nothing_is_written(change, caller: Caller):
    items = [item(caller, "a"), item(caller, "b")]
    change(items)
    with factories.nothing_changes():
        send(caller, *items).expect(400, "INVALID_ARGUMENT")


def test_a_duplicate_json_key_in_the_payload_of_one_item_refuses_the_whole_batch(caller: Caller):
    text = '{"items":[{"idempotency_key":"a","task":{"payload":{"k":1,"k":2}}}]}'
    assert caller.post(PATH, content=text).expect(400).fields == ["items[0].task.payload"]


def test_the_idempotency_key_header_is_an_error(caller: Caller):
    with factories.nothing_changes():
        answer = caller.post(PATH, {"items": [item(caller, "a")]}, key="k")
        assert answer.expect(400).fields == ["Idempotency-Key"]


def test_a_body_past_512_kib_is_413_and_one_past_the_limit_of_other_paths_is_not(caller: Caller):
    big = [item(caller, f"k-{n}", payload="x" * 200_000) for n in range(2)]
    assert statuses(send(caller, *big).expect(200)) == ["ACCEPTED"] * 2
    send(caller, *big, item(caller, "c", payload="x" * 200_000)).expect(413, "PAYLOAD_TOO_LARGE")


def test_batch_and_single_submits_share_one_identity_space(caller: Caller):
    single = caller.submit(key="a").expect(201).data["receipt"]
    answer = send(caller, item(caller, "b"), item(caller, "a")).expect(200)
    assert answer.data["items"][1]["receipt"] == {**single, "deduplicated": True}
    batched = answer.data["items"][0]["receipt"]
    assert caller.submit(key="b").expect(200).data["receipt"] == {**batched, "deduplicated": True}


# -- what ends a batch


@pytest.fixture
def apart(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every item has a transaction of its own, so that something can happen between two of them."""
    monkeypatch.setattr(submission, "PAYLOAD_BYTES_MAX", 0)


def on_item(monkeypatch: pytest.MonkeyPatch, key: str, act) -> None:
    """Runs `act` before every transaction that begins with that item."""
    real = submission.accept_some

    def accept_some(principal: Any, submissions: Any, **options: Any) -> Any:
        if submissions[0].key == key:
            act()
        return real(principal, submissions, **options)

    monkeypatch.setattr(submission, "accept_some", accept_some)


def fail(error: Exception):
    def act() -> None:
        raise error

    return act


@pytest.mark.parametrize(
    "error", [Unavailable(), OperationalError(2013, "Lost connection"), ZeroDivisionError("a fault of ours")]
)
def test_an_unknown_outcome_stops_the_batch_and_what_committed_stays_accepted(
    error: Exception, caller: Caller, apart: None, monkeypatch: pytest.MonkeyPatch
):
    on_item(monkeypatch, "k-2", fail(error))
    answer = send(caller, *numbered(caller, 5)).expect(200)
    assert statuses(answer) == ["ACCEPTED", "ACCEPTED", "UNKNOWN", "NOT_ATTEMPTED", "NOT_ATTEMPTED"]
    assert codes(answer) == [None, None, "UNAVAILABLE", "BATCH_STOPPED", "BATCH_STOPPED"]
    assert answer.data["summary"] == {"accepted": 2, "rejected": 0, "unknown": 1, "not_attempted": 2}
    assert "Lost" not in answer.body.decode()
    assert len(factories.rows_of("orbit_task")) == 2
    monkeypatch.undo()
    assert statuses(send(caller, *numbered(caller, 5))) == ["ACCEPTED"] * 5
    assert len(factories.rows_of("orbit_task")) == 5


def test_a_credential_revoked_midway_rejects_its_item_and_stops_the_rest(
    caller: Caller, tenant: Tenant, apart: None, monkeypatch: pytest.MonkeyPatch
):
    on_item(monkeypatch, "k-1", lambda: factories.revoke(tenant))
    answer = send(caller, *numbered(caller, 4)).expect(200)
    assert statuses(answer) == ["ACCEPTED", "REJECTED", "NOT_ATTEMPTED", "NOT_ATTEMPTED"]
    assert codes(answer)[1] == "UNAUTHENTICATED"


@pytest.mark.parametrize(("change", "status"), [({"revoked_at": 1}, 401), ({"actions": "tasks:read"}, 403)])
def test_a_credential_that_just_sent_a_batch_is_refused_as_soon_as_it_loses_access(
    caller: Caller, change: dict[str, Any], status: int
):
    send(caller, item(caller, "first")).expect(200)
    Credential.objects.update(**change)
    send(caller).expect(status)
    send(caller, item(caller, "first"), item(caller, "then")).expect(status)
    assert len(factories.rows_of("orbit_task")) == 1


def test_an_unknown_outcome_is_not_turned_into_401(caller: Caller, monkeypatch: pytest.MonkeyPatch):
    send(caller, item(caller, "first")).expect(200)
    factories.revoke(caller.tenant)
    monkeypatch.setattr(submission, "_accept_with_retries", lambda *_: [Unavailable()])
    assert statuses(send(caller, item(caller, "then")).expect(200)) == ["UNKNOWN"]
    caller.submit().expect(503)


def test_an_outage_just_after_a_batch_is_503(caller: Caller):
    def fail(*_: Any) -> None:
        raise OperationalError("down")

    send(caller, item(caller, "first")).expect(200)
    with connection.execute_wrapper(fail):
        send(caller, item(caller, "then")).expect(503)


def test_a_narrowed_scope_midway_refuses_the_item_and_continues(
    tenant: Tenant, apart: None, monkeypatch: pytest.MonkeyPatch
):
    other = tenant.queue()
    caller = Caller.of(tenant, queue_ids=[tenant.queue_id, other])
    on_item(monkeypatch, "k-1", CredentialQueue.objects.filter(queue_id=other).delete)
    answer = send(caller, *(item(caller, f"k-{n}", queue_id=other if n == 1 else tenant.queue_id) for n in range(3)))
    assert codes(answer.expect(200)) == [None, "PERMISSION_DENIED", None]


def test_time_up_leaves_the_rest_unattempted(caller: Caller, apart: None, monkeypatch: pytest.MonkeyPatch):
    moments = iter([0.0, 1.0, 7.99, 8.0, 8.5])
    monkeypatch.setattr(task_views, "time", SimpleNamespace(monotonic=lambda: next(moments)))
    answer = send(caller, *numbered(caller, 5)).expect(200)
    assert statuses(answer) == ["ACCEPTED", "ACCEPTED", "NOT_ATTEMPTED", "NOT_ATTEMPTED", "NOT_ATTEMPTED"]


@pytest.mark.server_only("a row lock of somebody else is a server's")
def test_a_lock_that_somebody_holds_is_not_awaited_past_the_time_for_a_batch(
    caller: Caller, tenant: Tenant, settings: Any
):
    settings.ORBIT = dataclasses.replace(settings.ORBIT, batch_budget_ms=500)
    waits = DATABASE_RETRIES.labels(code="55P03" if connection.vendor == "postgresql" else "1205")._value
    before = waits.get()
    with connect_outside() as other:
        cursor = other.cursor()
        cursor.execute("START TRANSACTION")
        cursor.execute(f"SELECT unfinished FROM orbit_queue WHERE queue_id = '{tenant.queue_id}' FOR UPDATE")
        answer = send(caller, item(caller, "k-1"), item(caller, "k-2")).expect(200)
    assert statuses(answer) == ["UNKNOWN", "NOT_ATTEMPTED"]
    assert waits.get() - before == 1, "it was tried again"


def test_a_client_that_left_leaves_the_rest_unattempted(caller: Caller, apart: None):
    gone = iter([False, False, True])
    body = {"items": numbered(caller, 4)}
    answer = caller.post(PATH, body, **{"orbit.client_gone": lambda: next(gone)}).expect(200)
    assert statuses(answer) == ["ACCEPTED", "ACCEPTED", "NOT_ATTEMPTED", "NOT_ATTEMPTED"]


def test_a_database_that_cannot_be_asked_for_the_credential_is_503(caller: Caller, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(credentials, "reading", fail(OperationalError(2003, "no connection")))
    caller.post(PATH, {"items": []}).expect(503, "UNAVAILABLE")


def test_invalid_unicode_refuses_the_whole_batch_and_names_its_item(caller: Caller):
    answer = send(caller, item(caller, "a"), item(caller, "b", payload={"text": "hi \ud83d"})).expect(400)
    assert answer.json["error"]["details"][0]["field"] == "items[1].task.payload.text"
    assert caller.items("/v1/tasks") == []
