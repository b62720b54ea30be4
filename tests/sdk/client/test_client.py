"""The client over a real socket: what is sent, what is refused before sending, what is believed of an answer."""

import asyncio
import socket
import threading
from contextlib import nullcontext
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from unittest.mock import ANY
from urllib.parse import parse_qsl

import pytest

from orbit_sdk import AsyncOrbitClient, OrbitClient, RetryPolicy, TaskState
from orbit_sdk.errors import ERROR_CLASSES, ApiError, ConnectionLost, InvalidRequest, UnverifiableResponse, WaitTimeout
from tests.sdk.fake_api import (
    NOW,
    OTHER,
    QUEUE,
    REQUEST,
    TASK,
    FakeApi,
    Reply,
    Seen,
    a_task,
    accepted_object,
    failure,
    plan_object,
    queue_object,
    receipt_object,
    stats_object,
    success,
    task_object,
)
from tests.support.in_turn import in_turn

REQUIRED = {"queue_id": QUEUE, "handler": "object.prepare", "handler_version": "v1", "payload_version": "v1"}
DEDUPLICATED = accepted_object(receipt=receipt_object(deduplicated=True))

# -- Submitting


@pytest.mark.smoke
def test_a_submit_sends_the_request_of_the_contract(api: FakeApi, client: OrbitClient) -> None:
    api.success(accepted_object(), 201)
    payload = {"big": 9007199254740993, "d": Decimal("1.10")}

    accepted = client.submit_task("order-1", a_task(priority=9, payload=payload))

    (seen,) = api.seen
    assert (seen.method, seen.path) == ("POST", "/v1/tasks")
    assert seen.headers["idempotency-key"] == "order-1"
    assert seen.headers["content-type"] == "application/json"
    assert seen.headers["authorization"] == "Bearer orbit_test_token"
    assert b'"payload":{"big":9007199254740993,"d":1.10}' in seen.body
    assert seen.json == {**REQUIRED, "priority": 9, "payload": ANY}
    assert (accepted.task_id, accepted.deduplicated, accepted.request_id) == (TASK, False, REQUEST)


def test_only_what_was_given_is_sent(api: FakeApi, client: OrbitClient) -> None:
    api.success(accepted_object(), 201)
    plain = {"priority": 0, "expires_in_ms": 5000, "attempt_timeout_ms": 100, "resource_key": "disk", "payload": None}
    moment, retry = datetime(2026, 9, 17, tzinfo=UTC), RetryPolicy.safe(5, multiplier=3)

    client.submit_task("k", a_task(available_at=moment, retry=retry, **plain))

    policy = {"mode": "SAFE", "max_attempts": 5, "multiplier": 3}
    assert api.seen[0].json == {**REQUIRED, **plain, "available_at": NOW, "retry": policy}


@in_turn("key", ["", " ", "a b", "ü", "a\n", "x" * 129])
def test_a_key_that_breaks_the_rule_is_not_sent(api: FakeApi, client: OrbitClient, key: str) -> None:
    with pytest.raises(InvalidRequest, match="key"):
        client.submit_task(key, a_task())

    assert api.seen == []


@in_turn(
    ("changes", "complaint"),
    [
        ({"queue": None}, "task.queue"),
        ({"payload": float("nan")}, "JSON"),
        ({"payload": {1: 2}}, "not a string"),
        ({"payload": {"lines": [1, {"at": datetime.now(UTC)}]}}, r"^payload\.lines\[1\]\.at: .* datetime"),
        ({"payload": "x" * (384 * 1024)}, "at most 393216"),
        ({"available_at": datetime(2026, 1, 1)}, "time zone"),  # noqa: DTZ001 (that is the point)
        ({"available_at": datetime.now(UTC), "delay_ms": 1}, "cannot be combined"),
        ({"priority": True}, "integer"),
        ({"priority": 1.0}, "integer"),
        ({"delay_ms": "5"}, "integer"),
        ({"retry": 3}, r"^task\.retry: must be a RetryPolicy, such as RetryPolicy\.safe\(3\)"),
        ({"parent_task_id": TASK}, "parent_fencing_token"),
    ],
)
def test_a_task_that_cannot_be_right_is_not_sent(
    api: FakeApi, client: OrbitClient, changes: Any, complaint: str
) -> None:
    with pytest.raises(InvalidRequest, match=complaint):
        client.submit_task("k", a_task(**changes))

    assert api.seen == []


def test_a_repeated_acceptance_shows_the_original_receipt(api: FakeApi, client: OrbitClient) -> None:
    api.success({"task": None, "receipt": receipt_object(deduplicated=True)}, 200)

    accepted = client.submit_task("k", a_task())

    assert accepted.deduplicated
    assert accepted.task is None
    assert accepted.receipt.created_at == datetime(2026, 9, 17, tzinfo=UTC)


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (accepted_object(receipt=receipt_object(queue_id=OTHER)), 201),
        (accepted_object(receipt=receipt_object(task_id=OTHER)), 201),
        (DEDUPLICATED, 201),
        (accepted_object(receipt=receipt_object(deduplicated=False)), 200),
        (accepted_object(receipt=receipt_object(revision=1)), 201),
        (accepted_object(receipt=receipt_object(created_at="yesterday")), 201),
        (accepted_object(receipt=None), 201),
        (accepted_object(task=task_object(state="DONE")), 201),
        ({"receipt": receipt_object()}, 201),
        (accepted_object(), 202),
        ([], 201),
        (None, 201),
    ],
)
def test_a_receipt_that_does_not_fit_is_not_believed(api: FakeApi, client: OrbitClient, data: Any, status: int) -> None:
    api.success(data, status)

    with pytest.raises(UnverifiableResponse) as refusal:
        client.submit_task("k", a_task())

    assert refusal.value.outcome_unknown
    assert refusal.value.request_id == REQUEST
    assert len(api.seen) == 1


ENVELOPE = b'{"request_id":"%s",%%s}' % REQUEST.encode()


@pytest.mark.parametrize(
    ("status", "body", "headers"),
    [
        (201, b"", {}),
        (201, b"{}", {}),
        (201, b'{"request_id":"1","data":{}}', {}),
        (201, b'{"data":{},"data":{}}', {}),
        (201, b"<html>", {"Content-Type": "text/html"}),
        (502, b"<html>Bad gateway</html>", {"Content-Type": "text/html"}),
        (500, b'{"error":{"code":"INTERNAL","message":"m"}}', {}),
        (200, ENVELOPE % b'"error":{"code":"X","message":"m"}', {}),
        (400, ENVELOPE % b'"error":{"code":1,"message":"m"}', {}),
        (400, ENVELOPE % b'"data":{}', {}),
        (201, ENVELOPE % b'"data":NaN', {}),
        (302, b"", {}),
        (307, b"", {"Location": "/v1/elsewhere"}),
    ],
)
def test_an_answer_that_is_no_envelope_is_neither_believed_nor_followed(
    api: FakeApi, client: OrbitClient, status: int, body: bytes, headers: dict[str, str]
) -> None:
    api.raw(status, body, headers)

    with pytest.raises(UnverifiableResponse):
        client.submit_task("k", a_task())

    assert [seen.path for seen in api.seen] == ["/v1/tasks"]


@pytest.mark.parametrize("before", [0, 1], ids=["new connection", "reused connection"])
def test_a_lost_answer_is_never_repeated_by_itself(api: FakeApi, client: OrbitClient, before: int) -> None:
    if before:
        api.task()
        client.get_task(TASK)
    api.cut()

    with pytest.raises(ConnectionLost) as lost:
        client.submit_task("k", a_task())

    assert lost.value.outcome_unknown
    assert len(api.seen) == before + 1


def test_a_server_that_is_not_there_is_a_lost_connection() -> None:
    with OrbitClient("http://127.0.0.1:1", "t") as client, pytest.raises(ConnectionLost) as lost:
        client.get_task(TASK)

    assert "http://127.0.0.1:1 to GET" in str(lost.value)


@pytest.mark.parametrize("exempt", ["", "orbit.invalid"], ids=["proxy", "exempt from it"])
def test_the_proxy_of_the_environment_is_used(api: FakeApi, monkeypatch: pytest.MonkeyPatch, exempt: str) -> None:
    monkeypatch.setenv("http_proxy", api.url)
    monkeypatch.setenv("no_proxy", exempt)
    api.task()

    with OrbitClient("http://orbit.invalid", "t") as orbit, pytest.raises(ConnectionLost) if exempt else nullcontext():
        orbit.get_task(TASK)

    assert [seen.headers["host"] for seen in api.seen] == ([] if exempt else ["orbit.invalid"])


def test_a_server_that_does_not_answer_in_time_is_a_lost_connection() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        with OrbitClient(f"http://127.0.0.1:{port}", "t", timeout=0.05) as client, pytest.raises(ConnectionLost):
            client.get_task(TASK)


# -- Refusals


@in_turn("code", [*ERROR_CLASSES, "OF_A_NEWER_SERVER"])
def test_every_code_has_its_class(api: FakeApi, client: OrbitClient, code: str) -> None:
    api.failure(418, code)

    with pytest.raises(ApiError) as refusal:
        client.get_task(TASK)

    assert (type(refusal.value), refusal.value.code) == (ERROR_CLASSES.get(code, ApiError), code)
    assert refusal.value.outcome_unknown == (code in ("UNAVAILABLE", "INTERNAL"))


def test_a_refusal_carries_all_that_was_said(api: FakeApi, client: OrbitClient) -> None:
    api.failure(429, "QUEUE_FULL", retry_after_ms=1000, details=[{"field": "queue_id", "reason": "full", "limit": 4}])

    with pytest.raises(ApiError) as refusal:
        client.submit_task("k", a_task())

    error = refusal.value
    assert (error.status, error.retry_after, error.request_id) == (429, 1.0, REQUEST)
    assert error.detail("limit") == 4
    assert REQUEST in str(error)
    assert error.docs == "/docs/errors/#QUEUE_FULL"


def test_a_refusal_links_to_the_server_without_the_password_in_its_url(api: FakeApi) -> None:
    api.failure(429, "QUEUE_FULL")
    url = api.url.replace("://", "://user:secret@") + "/orbit/"

    with OrbitClient(url, "token") as client, pytest.raises(ApiError) as refusal:
        client.get_task(TASK)

    assert str(refusal.value).endswith(f", {api.url}/orbit/docs/errors/#QUEUE_FULL]")


# -- The opt-in loop


def test_submit_until_known_repeats_the_very_same_request(api: FakeApi, client: OrbitClient) -> None:
    api.cut()
    api.failure(503, "UNAVAILABLE", retry_after_ms=1)
    api.raw(200, b"garbage")
    api.success(DEDUPLICATED, 200)

    accepted = client.submit_task_until_known("k", a_task(), deadline=30)

    assert accepted.deduplicated
    assert len(api.seen) == 4
    assert {(seen.headers["idempotency-key"], seen.body) for seen in api.seen} == {("k", api.seen[0].body)}


@pytest.mark.parametrize(
    ("status", "code"), [(429, "QUEUE_FULL"), (409, "IDEMPOTENCY_CONFLICT"), (401, "UNAUTHENTICATED")]
)
def test_submit_until_known_stops_at_a_refusal(api: FakeApi, client: OrbitClient, status: int, code: str) -> None:
    api.cut()
    api.failure(status, code)

    with pytest.raises(ApiError, match=code):
        client.submit_task_until_known("k", a_task(), deadline=30)

    assert len(api.seen) == 2


def test_submit_until_known_raises_the_last_error_when_time_is_up(api: FakeApi, client: OrbitClient) -> None:
    api.always = lambda seen: failure(503, "UNAVAILABLE")

    with pytest.raises(ApiError, match="UNAVAILABLE"):
        client.submit_task_until_known("k", a_task(), deadline=0.3)

    assert len(api.seen) > 1


# -- Reading


def test_a_task_is_read_whole(api: FakeApi, client: OrbitClient) -> None:
    error, finished_at = {"code": "E", "message": "m", "details": {"x": [1]}}, "2026-09-17T00:00:01.000500Z"
    api.task(state="FAILED", priority=7, error=error, finished_at=finished_at, losses=2, yields=3, replayed_as=OTHER)

    task = client.get_task(TASK)

    assert task.state is TaskState.FAILED
    assert task.ended
    assert (task.priority, task.losses, task.yields, task.replayed_as) == (7, 2, 3, OTHER)
    assert (task.error.code, task.error.details) == ("E", {"x": [1]})
    assert task.finished_at == datetime(2026, 9, 17, 0, 0, 1, 500, tzinfo=UTC)
    assert task.payload == {"object_ref": "objects/example"}


def test_digits_of_payload_and_result_survive(api: FakeApi, client: OrbitClient) -> None:
    body = success({"task": task_object(payload="P", result="R")}).body
    body = body.replace(b'"P"', b'{"n":9007199254740993,"d":1.10}').replace(b'"R"', b"[0.1000000000000000055,1e400]")
    api.always = lambda seen: Reply(200, body)

    task = client.get_task(TASK)
    assert task.payload["n"] == 9007199254740993
    assert task.result == [Decimal("0.1000000000000000055"), Decimal("1e400")]

    with OrbitClient(api.url, "t", decimals=True) as exact:
        task = exact.get_task(TASK)
    assert str(task.payload["d"]) == "1.10"


@in_turn(
    ("act", "field"),
    [
        (lambda c: c.get_task("../queues"), "task_id"),
        (lambda c: c.get_task(TASK, wait_ms=30_001), "wait_ms"),
        (lambda c: c.list_tasks(page_size=0), "page_size"),  # at once, not when the list is first read
        (lambda c: c.list_tasks(page_size=201), "page_size"),
        (lambda c: c.list_tasks(page_size=-1), "page_size"),
        (lambda c: c.replay_tasks("k", "reports", limit=0), "limit"),
        (lambda c: c.replay_tasks("k", "reports", limit=501), "limit"),
    ],
)
def test_an_argument_outside_its_limits_is_not_sent(api: FakeApi, client: OrbitClient, act: Any, field: str) -> None:
    with pytest.raises(InvalidRequest, match=field):
        act(client)

    assert api.seen == []


def test_lists_follow_the_cursors(api: FakeApi, client: OrbitClient) -> None:
    summary = {name: value for name, value in task_object().items() if name not in ("payload", "retry")}
    api.page(summary, summary, cursor="c+/=")
    api.page(summary)
    states, since = ["READY", TaskState.UNKNOWN], datetime(2026, 9, 17, tzinfo=UTC)

    found = client.list_tasks(queue="reports", states=states, dead=True, created_from=since, page_size=2, priority=9)

    assert len(list(found)) == 3
    expected = parse_qsl(f"queue_id={QUEUE}&state=READY&state=UNKNOWN&priority=9&created_from={NOW}&dead=true&limit=2")
    assert api.seen[0].query == expected
    assert api.seen[1].query == [*expected, ("cursor", "c+/=")]


EVENT = {**task_object(), "cursor": "a", "type": "ACCEPTED"}


def test_the_feed_is_followed_without_an_end(api: FakeApi, client: OrbitClient) -> None:
    api.page(EVENT, {**EVENT, "cursor": "b"}, cursor="b")
    api.page(cursor="b")
    api.page({**EVENT, "cursor": "c"}, cursor="c")

    feed = client.follow_events(wait_ms=100)

    assert [next(feed).cursor for _ in range(3)] == ["a", "b", "c"]
    assert [dict(seen.query).get("after") for seen in api.seen] == [None, "b", "b"]


def test_the_feed_is_followed_through_a_restart_but_not_past_a_refusal(api: FakeApi, client: OrbitClient) -> None:
    api.page(EVENT, cursor="a")
    api.failure(503, "UNAVAILABLE")
    api.cut()
    api.page({**EVENT, "cursor": "b"}, cursor="b")
    api.failure(400, "INVALID_ARGUMENT")

    feed = client.follow_events(wait_ms=100)

    assert [next(feed).cursor for _ in range(2)] == ["a", "b"]
    with pytest.raises(ApiError, match="INVALID_ARGUMENT"):
        next(feed)
    assert [dict(seen.query).get("after") for seen in api.seen] == [None, "a", "a", "a", "b"]


def test_closing_the_client_ends_the_retries_of_the_feed(api: FakeApi, client: OrbitClient) -> None:
    api.script.append(lambda seen: client.close())  # and no response

    with pytest.raises(ConnectionLost):
        next(client.follow_events(wait_ms=100))

    assert len(api.seen) == 1


# -- Waiting


def test_waiting_uses_long_polls_until_the_end(api: FakeApi, client: OrbitClient) -> None:
    api.task(revision="1")
    api.task(revision="2", state="RUNNING")
    api.task(revision="3", state="SUCCEEDED", result=7)

    task = client.wait_task(TASK, timeout=3600)

    assert task.result == 7
    assert api.seen[0].query == []
    waits = [dict(seen.query) for seen in api.seen[1:]]
    assert [wait["revision"] for wait in waits] == ["1", "2"]
    assert all(29_000 <= int(wait["wait_ms"]) <= 30_000 for wait in waits)


def test_waiting_ends_at_unknown_which_is_no_end(api: FakeApi, client: OrbitClient) -> None:
    api.task(state="UNKNOWN")

    assert not client.wait_task(TASK).ended


def test_waiting_survives_an_interruption(api: FakeApi, client: OrbitClient) -> None:
    api.task()
    api.cut()
    api.failure(503, "UNAVAILABLE")
    api.task(revision="2", state="CANCELED")

    assert client.wait_task(TASK, timeout=30).state is TaskState.CANCELED


def test_waiting_stops_at_a_refusal(api: FakeApi, client: OrbitClient) -> None:
    api.failure(404, "NOT_FOUND")

    with pytest.raises(ApiError, match="NOT_FOUND"):
        client.wait_task(TASK, timeout=30)


@pytest.mark.parametrize(
    ("reason", "detail", "text"),
    [
        (None, {}, ""),
        ("NO_COMPATIBLE_WORKER", {}, ", waiting for a worker that can run it (NO_COMPATIBLE_WORKER)"),
        ("QUEUE_PAUSED", {}, ", waiting for its queue to be resumed (QUEUE_PAUSED)"),
        ("WAITS", {"signals": ["yes", "no"]}, ", waiting for signal yes or signal no (WAITS)"),
        (
            "WAITS",
            {"children_left": 2, "until": "2030-01-01T00:00:00Z"},
            ", waiting for its child tasks or the time 2030-01-01T00:00:00Z (WAITS)",
        ),
        ("WAITS", None, ", waiting for a time, a signal or its child tasks (WAITS)"),
        ("OF_A_LATER_SERVER", {}, " (waiting on: OF_A_LATER_SERVER)"),
    ],
)
def test_waiting_gives_up_in_time_and_says_what_holds_the_task(
    api: FakeApi, client: OrbitClient, reason: Any, detail: Any, text: str
) -> None:
    api.always = lambda seen: success({"task": task_object(waiting=reason and {"reason": reason, "detail": detail})})

    with pytest.raises(WaitTimeout) as over:
        client.wait_task(TASK, timeout=0.299143)

    assert str(over.value).endswith(f"is still READY after 0.3 s{text}")
    assert (over.value.state, over.value.held_back_by) == ("READY", reason)
    assert isinstance(over.value, TimeoutError)
    assert len(api.seen) < 10, "a server that does not hold its answer back must not be flooded"


# -- The request of each verb

# Each verb takes its own member of this answer.
OBJECTS = {
    **accepted_object(task=task_object(replayed_from=OTHER, plan_id=OTHER)),
    "queue": queue_object(),
    "plan": plan_object(),
    "version": {"version": 2, "definition": {"a": 2}, "created_at": NOW},
    "operation": {"gid": 7, "operation_id": OTHER, "state": "SUBMITTED", "name": "n", "requester": "r"},
    "items": [EVENT],
}
T, Q, P, OP = f"/v1/tasks/{TASK}", f"/v1/queues/{QUEUE}", f"/v1/plans/{OTHER}", "/v1/operations/7"
SETTLED = {"revision": "3", "decision": "SUCCEEDED", "reason": "seen"}
LOOKUP = {"operation_id": OTHER, "state": "UNKNOWN", "decision": "LOOKUP", "reason": "look"}
LIMITED = {"name": "reports", "max_unfinished": 4}
LIFTED = {"revision": "1", "max_unfinished": None, "weight": 3}
INTENT = {"gid": 7, "name": "n", "requester": "r"}


@in_turn(
    ("act", "status", "request_line", "body"),
    [
        (
            lambda c: c.cancel_task(TASK, "3", reason="no"),
            200,
            f"POST {T}:cancel-tree",
            {"revision": "3", "reason": "no"},
        ),
        (lambda c: c.cancel_task(TASK, "3", children=False), 200, f"POST {T}:cancel", {"revision": "3"}),
        (lambda c: c.reconcile_task(TASK, "3", "SUCCEEDED", "seen"), 200, f"POST {T}:reconcile", SETTLED),
        (lambda c: c.reconcile_task(TASK, **SETTLED, result=1), 200, f"POST {T}:reconcile", SETTLED | {"result": 1}),
        (lambda c: c.dismiss_task(TASK, "3", "old"), 200, f"POST {T}:dismiss", {"revision": "3", "reason": "old"}),
        (lambda c: c.replay_task("k", OTHER, priority=2), 201, f"POST /v1/tasks/{OTHER}:replay", {"priority": 2}),
        (lambda c: c.replay_task("k", OTHER, delay_ms=5), 201, f"POST /v1/tasks/{OTHER}:replay", {"delay_ms": 5}),
        (lambda c: c.create_queue("reports", max_unfinished=4), 201, "POST /v1/queues", LIMITED),
        (lambda c: c.get_queue("reports"), 200, f"GET {Q}", None),
        (lambda c: c.update_queue("reports", "1", max_unfinished=None, weight=3), 200, f"PATCH {Q}", LIFTED),
        (lambda c: c.pause_queue("reports", reason="why"), 200, f"POST {Q}:pause", {"reason": "why"}),
        (lambda c: c.resume_queue("reports"), 200, f"POST {Q}:resume", {}),
        (lambda c: c.delete_queue("reports"), 200, f"DELETE {Q}", None),
        (lambda c: c.delete_plan(OTHER), 200, f"DELETE {P}", None),
        (lambda c: c.create_plan("nightly", {}), 201, "POST /v1/plans", {"name": "nightly", "definition": {}}),
        (lambda c: c.get_plan(OTHER), 200, f"GET {P}", None),
        (lambda c: c.create_plan_version(OTHER, {"a": 2}), 201, f"POST {P}/versions", {"definition": {"a": 2}}),
        (lambda c: c.activate_plan(OTHER, 2, "1"), 200, f"POST {P}:activate", {"version": 2, "revision": "1"}),
        (lambda c: c.pause_plan(OTHER, note="n"), 200, f"POST {P}:pause", {"note": "n"}),
        (lambda c: c.resume_plan(OTHER), 200, f"POST {P}:resume", {}),
        (lambda c: c.trigger_plan("k", OTHER), 201, f"POST {P}:trigger", {}),
        (lambda c: c.create_operation(7, "n", "r"), 202, "POST /v1/operations", INTENT),
        (lambda c: c.get_operation(7), 200, f"GET {OP}", None),
        (lambda c: c.delete_operation(7), 202, f"DELETE {OP}", None),
        (lambda c: c.add_favorite(7, "a/b"), 200, f"POST {OP}/favorites/a%2Fb", {}),
        (lambda c: c.remove_favorite(7, "u"), 200, f"DELETE {OP}/favorites/u", None),
        (lambda c: c.reconcile_operation(7, OTHER, "UNKNOWN", "LOOKUP", "look"), 200, f"POST {OP}:reconcile", LOOKUP),
    ],
)
def test_each_action_sends_its_request_in_both_clients(
    api: FakeApi, client: OrbitClient, act: Any, status: int, request_line: str, body: Any
) -> None:
    async def act_async() -> Any:
        async with AsyncOrbitClient.from_credentials(client.credentials) as other:
            return await act(other)

    api.seen.clear()
    api.always = lambda seen: success(OBJECTS, status)

    assert act(client) == asyncio.run(act_async())

    sent = [(f"{seen.method} {seen.path}", seen.json if seen.body else None) for seen in api.seen]
    assert sent == [(request_line, body)] * 2


@in_turn(
    ("act", "status"),
    [
        (lambda c: c.get_task(OTHER), 200),
        (lambda c: list(c.task_events(OTHER)), 200),
        (lambda c: c.replay_task("k", TASK), 201),
        (lambda c: c.trigger_plan("k", TASK), 201),
        (lambda c: c.get_queue(OTHER), 200),
        (lambda c: c.create_queue("other"), 201),
        (lambda c: c.get_plan(TASK), 200),
        (lambda c: c.get_operation(8), 200),
    ],
)
def test_an_answer_about_another_one_is_not_believed(api: FakeApi, client: OrbitClient, act: Any, status: int) -> None:
    api.success(OBJECTS, status)

    with pytest.raises(UnverifiableResponse, match="was requested"):
        act(client)


def test_stats_are_sorted_by_urgency(api: FakeApi, client: OrbitClient) -> None:
    waiting = {"task_id": TASK, "reason": "QUEUE_PAUSED", "detail": {}}
    budget = {"left": 3, "next_at": NOW}
    api.success({"stats": stats_object({"-1": 1, "9": 3, "0": 1}, head_waiting=waiting, start_budget=budget)})

    stats = client.queue_stats("reports")

    assert list(stats.backlog_by_priority.items()) == [(9, 3), (0, 1), (-1, 1)]
    assert stats.counts[TaskState.READY] == 5
    assert stats.head_waiting.reason == "QUEUE_PAUSED"


def test_a_plan_definition_is_the_document_of_the_contract(client: OrbitClient) -> None:
    definition = client.plan_definition(a_task(priority=3), cron="5 * * * *", timezone="Asia/Shanghai", overlap="SKIP")

    assert definition["schedule"] == {"cron": "5 * * * *", "timezone": "Asia/Shanghai"}
    assert (definition["misfire"], definition["overlap"]) == ("FIRE_ONCE", "SKIP")
    assert definition["task"]["priority"] == 3


# -- Coroutines


async def test_the_coroutine_client_does_the_same(api: FakeApi) -> None:
    api.cut()
    api.success(DEDUPLICATED, 200)
    api.task()
    api.task(state="SUCCEEDED", revision="2")
    api.page(task_object(), cursor="c")
    api.page(task_object())
    api.cut()

    async with AsyncOrbitClient(api.url, "t", queues={"reports": QUEUE}) as client:
        accepted = await client.submit_task_until_known("k", a_task(), deadline=30)
        done = await client.wait_task(accepted.task_id, timeout=30)
        found = [task async for task in client.list_tasks()]
        with pytest.raises(ConnectionLost):
            await client.submit_task("k", a_task())

    assert done.state is TaskState.SUCCEEDED
    assert len(found) == 2


async def test_a_cancelled_submit_is_resolved_by_the_same_key(api: FakeApi) -> None:
    """The request may have gone out: the caller who gave up keeps the identity, and the client stays usable."""
    arrived, go_on = threading.Event(), threading.Event()

    def hold(seen: Seen) -> Reply:
        arrived.set()
        go_on.wait(20)
        return success(accepted_object(), 201)

    api.script.append(hold)
    api.success(DEDUPLICATED, 200)
    async with AsyncOrbitClient(api.url, "t", queues={"reports": QUEUE}) as client:
        submit = asyncio.create_task(client.submit_task("k", a_task()))
        await asyncio.to_thread(arrived.wait, 20)
        submit.cancel()
        with pytest.raises(asyncio.CancelledError):
            await submit
        again = await client.submit_task("k", a_task())
        go_on.set()

    assert again.deduplicated
    first, second = api.seen
    assert (first.body, first.headers["idempotency-key"]) == (second.body, second.headers["idempotency-key"])


def test_the_error_page_of_a_proxy_is_recognized(api: FakeApi, client: OrbitClient) -> None:
    api.raw(503, b"<h1>No server is available</h1>", {"Content-Type": "text/html"})

    with pytest.raises(UnverifiableResponse, match="no Orbit node that is ready"):
        client.submit_task("k", a_task())


def test_a_wait_gives_a_silent_server_little_more_than_its_own_timeout() -> None:
    timeouts = []

    class Silent:
        def send(self, request, *, timeout):
            timeouts.append(timeout)
            raise ConnectionLost("timed out")

    with pytest.raises(ConnectionLost):
        OrbitClient("http://orbit.invalid", "token", transport=Silent()).wait_task(TASK, timeout=0.01)

    assert set(timeouts) == {5}
