"""Frames for the protocol tests: right as they stand, to be spoiled in one place; the published schema to judge by."""

import json
from datetime import datetime
from typing import Any

from hypothesis import strategies as st
from jsonschema import Draft202012Validator, FormatChecker

from workers_app.protocol.client_messages import ClientMessage, parse_client_message
from workers_app.protocol.closing import ProtocolError
from workers_app.protocol.schema import worker_schema

ATTEMPT_ID = "0190f3a1b2c37d4e8f5061728394a5b6"
OTHER_ATTEMPT_ID = "0190f3a1b2c37d4e8f5061728394a5b7"
QUEUE_ID = "0190f3a1b2c37d4e8f5061728394a5b8"
SESSION_ID = "0190f3a1b2c37d4e8f5061728394a5b9"
TASK_ID = "0190f3a1b2c37d4e8f5061728394a5ba"
NOON = 1_790_000_000_123_456  # 2026-09-21T14:13:20.123456Z
NOON_TEXT = "2026-09-21T14:13:20.123456Z"

_schema = worker_schema()
# A validator ignores `format` unless it has a checker for it.
_FORMATS = FormatChecker(formats=())
_FORMATS.checks("date-time", ValueError)(lambda value: not isinstance(value, str) or datetime.fromisoformat(value))
_VALIDATORS = {
    side: Draft202012Validator({**_schema, "oneOf": [{"$ref": f"#/$defs/{side}"}]}, format_checker=_FORMATS)
    for side in ("worker_message", "server_message")
}

Frame = dict[str, Any]

_scalars = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text()
ANY_JSON = st.recursive(_scalars, lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner), max_leaves=8)


def hello(**changes: Any) -> Frame:
    frame = {
        "type": "hello",
        "protocol": 1,
        "worker_name": "reports-1",
        "capacity": 8,
        "queues": [QUEUE_ID],
        "handlers": [{"handler": "object.prepare", "handler_version": "v1"}],
    }
    return frame | changes


def held(**changes: Any) -> Frame:
    return {"attempt_id": ATTEMPT_ID, "fencing_token": "7"} | changes


def with_items(kind: str, *items: Frame) -> Frame:
    return {"type": kind, "seq": 5, "items": list(items)}


def succeeded(**changes: Any) -> Frame:
    return held(outcome="SUCCEEDED") | changes


def failed(**changes: Any) -> Frame:
    return held(outcome="FAILED", error={"code": "DISK_FULL", "message": "no space left"}) | changes


def canceled(**changes: Any) -> Frame:
    return held(outcome="CANCELED") | changes


CLIENT_FRAMES: dict[str, Frame] = {
    "hello": hello(),
    "heartbeat": {"type": "heartbeat", "seq": 5},
    "resize": {"type": "resize", "seq": 5, "capacity": 4},
    "drain": {"type": "drain", "seq": 5},
    "start": with_items("start", held()),
    "renew": with_items("renew", held(progress={"percent": 50, "message": "half way"})),
    "step": with_items("step", held(name="charge", event="BEGUN"), held(name="charge", event="DONE", result={"id": 7})),
    "fetch": with_items("fetch", held()) | {"cursor": "0.12"},
    "finish": with_items(
        "finish",
        succeeded(result={"a": 1}),
        failed(),
        canceled(),
        failed(outcome="UNKNOWN"),
        held(outcome="WAITING", wait={"until": NOON_TEXT, "signals": ["approved"], "children": True}),
    ),
    "release": with_items("release", held()),
    "log": with_items("log", held(text="INFO begins\n", dropped=2)),
    "inquire": {"type": "inquire", "seq": 1},
    "answer": {"type": "answer", "seq": 1, "task_id": ATTEMPT_ID, "inquiry_id": ATTEMPT_ID, "finding": "DONE"},
}


def parse(frame: Frame) -> ClientMessage:
    return parse_client_message(json.dumps(frame))


def refusal(frame: Frame | str) -> ProtocolError:
    """The protocol error that this frame is; the test fails if it is none."""
    text = frame if isinstance(frame, str) else json.dumps(frame)
    try:
        message = parse_client_message(text)
    except ProtocolError as error:
        return error
    raise AssertionError(f"was taken as {message}")


def fits_schema(frame: Frame, side: str = "worker_message") -> bool:
    return _VALIDATORS[side].is_valid(frame)


def sent(text: str) -> Frame:
    """The server's frame as a worker reads it; the test fails if it is not one of the published messages."""
    frame: Frame = json.loads(text)
    _VALIDATORS["server_message"].validate(frame)
    return frame
