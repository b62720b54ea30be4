"""What the server sends: each frame fits the published schema and carries what it was given."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tasks_app.limits import FRAME_BYTES_MAX
from tasks_app.rules.attempt_items import START_REFUSALS, Answer, RecordedStep, Result
from tasks_app.states import Policy, TaskState
from tests.support import wire
from tests.workers_app.protocol.frames import (
    ANY_JSON,
    ATTEMPT_ID,
    NOON,
    NOON_TEXT,
    QUEUE_ID,
    SESSION_ID,
    TASK_ID,
    Frame,
    held,
    sent,
)
from workers_app.protocol import server_messages
from workers_app.protocol.closing import CLOSE_CODES, ERROR_CODES, CloseCode
from workers_app.protocol.server_messages import CancelReason, RevokeReason

ATTEMPT = {"attempt_id": ATTEMPT_ID, "fencing_token": 7, "lease_until": NOON}
TASK = {"task_id": TASK_ID, "queue_id": QUEUE_ID, "handler": "prepare", "handler_version": "v1", "payload_version": "2"}


def offered(**changes: Any) -> Frame:
    return sent(wire.offer_of(**ATTEMPT | TASK | {"available_at": NOON} | changes))


def test_welcome_reports_the_session_and_its_times() -> None:
    plain: Frame = {"session_id": SESSION_ID, "node_id": "node-a:8080", "resumed": True}
    plain |= {"scan_cycle_ms": 1000, "reservation_ms": 10_000, "lease_ms": 30_000}
    running = wire.task_row(**ATTEMPT, task_id=TASK_ID, state=TaskState.RUNNING)
    text = server_messages.welcome(
        **plain, server_time=NOON, max_message_bytes=FRAME_BYTES_MAX, namespace_policy=Policy.STRICT, held=[running]
    )
    assert sent(text) == plain | {
        "type": "welcome",
        "server_time": NOON_TEXT,
        "max_message_bytes": 1_048_576,
        "namespace_policy": "STRICT",
        "start_next": True,
        "retry_requests": True,
        "loss_reports": True,
        "wait_causes": True,
        "snoozes": True,
        "held": [held(task_id=TASK_ID, state="RUNNING", lease_until=NOON_TEXT)],
    }


def test_offer_reports_the_task_and_leaves_out_what_it_does_not_have() -> None:
    task = TASK | {"payload": {"order": 4711}, "attempt": 1, "available_at": NOON_TEXT, "origin": f"{TASK_ID}:0"}
    assert offered(payload='{"order":4711}') == held(type="offer", reserved_until=NOON_TEXT, task=task)


def test_offer_reports_all_that_the_task_has() -> None:
    more = {
        "priority": 9,
        "attempt": 3,
        "attempt_timeout_ms": 60_000,
        "resource_key": "tenant/ä",
        "exclusive": True,
        "parent_task_id": SESSION_ID,
        "origin": f"{QUEUE_ID}:1790000000",
        "traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
    }
    times = {"available_at": NOON_TEXT, "deadline_at": "2026-09-21T14:13:21Z"}
    assert offered(**more, deadline_at=NOON + 876_544)["task"] == TASK | more | times | {"payload": None}


@pytest.mark.parametrize(
    ("policy", "priority", "shown"),
    [(Policy.AGED, 0, False), (Policy.AGED, 9, True), (Policy.STRICT, 0, True), (Policy.STRICT, -9, True)],
)
def test_priority_is_left_out_only_when_0_in_an_aged_namespace(policy: Policy, priority: int, shown: bool) -> None:
    assert offered(policy=policy, priority=priority)["task"].get("priority") == (priority if shown else None)


@pytest.mark.parametrize("payload", ["9007199254740993", "1.10", "1e400", "0.1000000000000000055", '{ "a" : [-0] }'])
def test_payload_goes_out_as_the_text_that_came_in(payload: str) -> None:
    text = wire.offer_of(payload=payload, priority=3)
    assert f'"payload":{payload}}}' in text
    sent(text)


@given(payload=ANY_JSON, indent=st.sampled_from([None, 1]), handler=st.text(min_size=1, max_size=128))
def test_no_payload_or_name_can_break_out_of_its_place(payload: Any, indent: int | None, handler: str) -> None:
    frame = offered(payload=json.dumps(payload, indent=indent), handler=handler)
    assert (frame["task"]["payload"], frame["task"]["handler"]) == (payload, handler)
    assert set(frame) == {"type", "attempt_id", "fencing_token", "reserved_until", "task"}


def result(status: str, **values: Any) -> Result:
    return Result(ATTEMPT_ID, Answer(status), **values)


LEASE = {"lease_until": NOON_TEXT}
WHY = {"code": "INVALID_ARGUMENT", "message": "why"}
STEPS = (RecordedStep("a", is_open=False, result="[1]"), RecordedStep("b", is_open=True, result=None))
ANSWERS: dict[str, list[tuple[Result, Frame]]] = {
    "started": [
        (result("STARTED", lease_until=NOON), LEASE),
        (
            result("STARTED", lease_until=NOON, steps=STEPS),
            LEASE | {"steps": [{"name": "a", "state": "DONE", "result": [1]}, {"name": "b", "state": "OPEN"}]},
        ),
        *((result(one.value, lease_until=NOON), {"status": "REFUSED", "code": one.value}) for one in START_REFUSALS),
    ],
    "renewed": [
        (result("RENEWED", lease_until=NOON, cancel_requested=True), LEASE | {"cancel_requested": True}),
        (result("RENEWED", lease_until=NOON, message="why"), LEASE | WHY | {"cancel_requested": False}),
        (result("LOST"), {}),
    ],
    "finished": [
        (result("COMMITTED", state=TaskState.SUCCEEDED, revision=3), {"state": "SUCCEEDED", "revision": "3"}),
        (result("ALREADY", state=TaskState.SCHEDULED, revision=4), {"state": "SCHEDULED", "revision": "4"}),
        (result("LOST"), {}),
        (result("INVALID", message="why"), WHY),
    ],
    "released": [(result("RELEASED"), {}), (Result("not an id", Answer.LOST), {})],
}


@pytest.mark.parametrize("kind", ANSWERS)
def test_items_are_answered_in_order(kind: Any) -> None:
    text = server_messages.answer(kind, re=5, items=[one for one, _ in ANSWERS[kind]])
    items = [{"attempt_id": one.attempt_id, "status": one.answer.name} | members for one, members in ANSWERS[kind]]
    assert sent(text) == {"type": kind, "re": 5, "items": items}


@pytest.mark.parametrize(
    ("kind", "members"),
    [
        ("resized", {"re": 5, "capacity": 0}),
        ("draining", {"re": 5, "running": 2}),
        ("drained", {}),
        ("drain", {}),
        ("error", {"code": "UNAVAILABLE", "message": "ask again", "re": 5}),
        ("error", {"code": "NODE_FULL", "message": "128 connections"}),
    ],
)
def test_simple_messages_say_what_they_were_given(kind: str, members: Frame) -> None:
    assert sent(getattr(server_messages, kind)(**members)) == {"type": kind, **members}


def test_heartbeat_ack_reports_the_time() -> None:
    text = server_messages.heartbeat_ack(re=5, server_time=NOON)
    assert sent(text) == {"type": "heartbeat_ack", "re": 5, "server_time": NOON_TEXT}


def test_revoke_and_cancel_name_their_reasons() -> None:
    revoked = [sent(server_messages.revoke(attempt_id=ATTEMPT_ID, reason=reason))["reason"] for reason in RevokeReason]
    assert revoked == ["YIELDED", "CANCELED", "EXPIRED", "QUEUE_PAUSED", "CAPACITY", "LEASE_LOST"]
    canceled = [sent(server_messages.cancel(attempt_id=ATTEMPT_ID, reason=reason))["reason"] for reason in CancelReason]
    assert canceled == ["REQUESTED", "DEADLINE", "ATTEMPT_TIMEOUT"]


def test_every_close_code_but_the_normal_one_has_an_error_to_go_before_it() -> None:
    assert set(CloseCode) == {1000, 1009, 1012, 4400, 4401, 4403, 4408, 4409, 4429} == {1000, *ERROR_CODES}
    for code in ERROR_CODES.values():
        assert sent(server_messages.error(code=code, message="why"))["code"] == code


def test_only_these_errors_of_the_domain_end_a_connection() -> None:
    assert CLOSE_CODES == {
        "INVALID_ARGUMENT": 4400,
        "UNAUTHENTICATED": 4401,
        "PERMISSION_DENIED": 4403,
        "NOT_FOUND": 4403,
    }
