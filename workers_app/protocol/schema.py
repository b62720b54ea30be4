"""Builds the published description of `orbit.worker.v1` (JSON Schema 2020-12, AsyncAPI 3.1).

`worker_schema()` is what `/v1/worker-schema.json` serves, `worker_asyncapi()` what `/v1/worker-asyncapi.json` serves.
Both are made from the limits and enums that the codec uses; the tests validate every message of the suite against them.

The schema of a client message says what is right. Where an item breaks a length, a size or a combination, the message
still reaches its items and that item alone is refused; everything else that does not validate ends the connection with
4400.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum
from typing import Any, Final

from tasks_app import limits
from tasks_app.attempt_items import START_REFUSALS, StepEvent
from tasks_app.endings import Report
from tasks_app.states import LEASED, Policy, TaskState
from workers_app.protocol.client_messages import LOG_LINES_DROPPED_MAX, PROTOCOL_VERSION, SEQ_MAX
from workers_app.protocol.closing import CLOSE_CODES, ERROR_CODES, CloseCode
from workers_app.protocol.server_messages import CancelReason, RevokeReason

Schema = dict[str, Any]

SCHEMA_URI: Final = "https://json-schema.org/draft/2020-12/schema"
SCHEMA_ID: Final = "urn:orbit:worker:v1"
CHANNEL_ADDRESS: Final = "/v1/workers/connect"

# Each message of a worker and its answer. `drained` comes later and carries no `re`.
ANSWERS: Final[dict[str, str]] = {
    "hello": "welcome",
    "heartbeat": "heartbeat_ack",
    "resize": "resized",
    "drain": "draining",
    "start": "started",
    "renew": "renewed",
    "step": "stepped",
    "finish": "finished",
    "release": "released",
    "log": "logged",
}
UNASKED: Final = ("offer", "revoke", "cancel", "node_drain", "drained", "node_error")
SERVER_MESSAGES: Final = (*ANSWERS.values(), *UNASKED)


def worker_schema() -> Schema:
    """The JSON Schema of every message, both directions; one message is one of `$defs`."""
    return {
        "$schema": SCHEMA_URI,
        "$id": SCHEMA_ID,
        "title": "orbit.worker.v1",
        "description": (
            f"Messages of the WebSocket subprotocol orbit.worker.v1 at {CHANNEL_ADDRESS}: text frames of one JSON "
            f"object, at most {limits.FRAME_BYTES_MAX} bytes. Worker messages are strict JSON: no duplicate keys, no "
            f"unknown members, at most {limits.JSON_DEPTH_MAX} levels."
        ),
        "oneOf": [{"$ref": "#/$defs/worker_message"}, {"$ref": "#/$defs/server_message"}],
        "$defs": {
            "worker_message": {"oneOf": [{"$ref": f"#/$defs/{name}"} for name in ANSWERS]},
            "server_message": {"oneOf": [{"$ref": f"#/$defs/{name}"} for name in SERVER_MESSAGES]},
            **_client_messages(),
            **_server_messages(),
            **_values(),
        },
    }


def worker_asyncapi() -> Schema:
    """The AsyncAPI 3.1 document of the same messages, seen from the server: it receives `worker`, it sends `server`."""
    defs = worker_schema()["$defs"]
    return {
        "asyncapi": "3.1.0",
        "info": {
            "title": "Orbit worker protocol",
            "version": "1.0.0",
            "description": (
                "Workers pull tasks over one WebSocket, subprotocol `orbit.worker.v1`. Every worker message but "
                "`hello` carries `seq` and gets exactly one answer with the same number in `re`. Close codes: "
                + ", ".join(f"{code.value} {code.name.lower()}" for code in CloseCode)
                + "."
            ),
        },
        "defaultContentType": "application/json",
        "channels": {
            "worker": _channel("What a worker sends.", ANSWERS),
            "server": _channel("What the server sends.", SERVER_MESSAGES),
        },
        "operations": {
            **{f"receive_{name}": _receive(name, ANSWERS[name]) for name in ANSWERS},
            **{f"send_{name}": _send(name) for name in UNASKED},
        },
        "components": {
            "messages": {name: _message(name) for name in (*ANSWERS, *SERVER_MESSAGES)},
            "schemas": {name: _moved(schema) for name, schema in defs.items()},
            "correlationIds": {
                "seq": {"description": "The number of a worker's message.", "location": "$message.payload#/seq"},
                "re": {
                    "description": "The number of the message that is answered.",
                    "location": "$message.payload#/re",
                },
            },
            "securitySchemes": {
                "bearer": {
                    "type": "http",
                    "scheme": "bearer",
                    "description": "A credential with `workers:connect` and `workers:consume`, sent in the handshake.",
                }
            },
        },
    }


def _values() -> dict[str, Schema]:
    return {
        "id": {"type": "string", "pattern": "^[0-9a-f]{32}$"},
        "instant": {
            "type": "string",
            "pattern": "^[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-9]{2}(\\.[0-9]{6})?Z$",
            "description": "RFC 3339 in UTC; six fractional digits or none.",
        },
        "decimal": {"type": "string", "pattern": "^[1-9][0-9]{0,18}$", "description": "A positive integer, as text."},
        "seq": {"type": "integer", "minimum": 1, "maximum": SEQ_MAX},
        "name": {**_text(limits.NAME_LENGTH_MAX, at_least=1), "description": "Printable; no blank at either end."},
        "step_name": {
            **_text(limits.NAME_LENGTH_MAX, at_least=1),
            "not": {"pattern": f"^{limits.SIGNAL_PREFIX}"},
            "description": f"Printable; does not begin with `{limits.SIGNAL_PREFIX}`.",
        },
        "recorded_step": {
            "oneOf": [
                _object({"name": _ref("name"), "state": {"const": "OPEN"}}),
                _object({"name": _ref("name"), "state": {"const": "DONE"}, "result": _any_json("As it was reported.")}),
            ]
        },
        "held_item": _attempt(),
        "error_report": _object(
            {
                "code": _text(limits.ERROR_CODE_LENGTH_MAX, at_least=1),
                "message": _text(limits.ERROR_MESSAGE_LENGTH_MAX),
            },
            {"details": _any_json(f"At most {limits.ERROR_DETAILS_BYTES_MAX} bytes.")},
        ),
        "lost": _item("LOST"),
    }


def _client_messages() -> dict[str, Schema]:
    held = _items(_ref("held_item"))
    flag = {"type": "boolean", "default": False}
    progress = _object({"percent": _integer(0, 100)}, {"message": _text(limits.PROGRESS_MESSAGE_LENGTH_MAX)})
    return {
        "hello": _object(
            {
                "type": {"const": "hello"},
                "protocol": {"const": PROTOCOL_VERSION},
                "worker_name": _ref("name"),
                "capacity": _integer(limits.CAPACITY_MIN, limits.CAPACITY_MAX),
                "queues": _array(_ref("id"), limits.HELLO_QUEUES_MAX, unique=True),
                "handlers": _array(
                    _object({"handler": _ref("name"), "handler_version": _ref("name")}),
                    limits.HELLO_HANDLERS_MAX,
                    unique=True,
                ),
            },
            {
                "resource_keys": flag,
                "start_on_offer": {
                    **flag,
                    "description": "The worker runs at once whatever it is offered: offers may have `started` already.",
                },
                "steps": {
                    **flag,
                    "description": "The worker knows recorded steps. Tasks that have some are offered to no others.",
                },
                "logs": {
                    **flag,
                    "description": "The worker would send `log`; it may if `welcome` says `log_bytes_max`.",
                },
                "normal_reserved_slots": {
                    **_integer(0, limits.CAPACITY_MAX - 1),
                    "default": 0,
                    "description": "0 in an AGED namespace, less than `capacity` in a STRICT one.",
                },
                "session_id": _ref("id"),
                "sdk": _text(limits.SDK_NAME_LENGTH_MAX),
            },
            description="The first message, within 5 seconds. `session_id` resumes an earlier session.",
        ),
        "heartbeat": _asked("heartbeat"),
        "resize": _asked("resize", {"capacity": _integer(0, limits.CAPACITY_MAX)}),
        "drain": _asked("drain"),
        "start": _asked("start", {"items": held}),
        "release": _asked("release", {"items": held}),
        "log": _asked("log", {"items": _items(_log_item())}),
        "renew": _asked("renew", {"items": _items(_attempt({}, {"progress": progress}))}),
        "step": _asked("step", {"items": _items({"oneOf": _step_items()})}),
        "finish": _asked("finish", {"items": _items({"oneOf": _finish_items()})}),
    }


def _attempt(required: Schema | None = None, optional: Schema | None = None) -> Schema:
    return _object({"attempt_id": _ref("id"), "fencing_token": _ref("decimal"), **(required or {})}, optional)


def _log_item() -> Schema:
    text = {"type": "string", "description": "Whole lines. Of an attempt, the newest 64 KiB are kept."}
    dropped = {**_integer(0, LOG_LINES_DROPPED_MAX), "default": 0, "description": "Lines left out before them."}
    return _attempt({"text": text}, {"dropped": dropped})


def _step_items() -> list[Schema]:
    result = {**_any_json("At most 512 KiB for all steps of a task together."), "default": None}
    return [
        _attempt({"name": _ref("step_name"), "event": _enum([StepEvent.BEGUN, StepEvent.UNDONE])}),
        _attempt({"name": _ref("step_name"), "event": {"const": StepEvent.DONE.value}}, {"result": result}),
    ]


def _finish_items() -> list[Schema]:
    result = {**_any_json(f"At most {limits.RESULT_BYTES_MAX} bytes."), "default": None}
    error = {"error": _ref("error_report")}
    retry = {"retryable": {"type": "boolean", "default": True}, "retry_after_ms": _integer(0, limits.HORIZON_MS_MAX)}
    signals = _array(_text(limits.SIGNAL_NAME_LENGTH_MAX, at_least=1), limits.WAIT_SIGNALS_MAX)
    # Unlike the server's instants, it may have any offset and any number of fractional digits up to six.
    until = {"type": "string", "format": "date-time", "description": "At most 31 days ahead."}
    wait = _object(
        {},
        {"until": until, "signals": signals, "children": {"const": True}},
        description="The task comes back at the first of these.",
    )
    return [
        _attempt({"outcome": {"const": Report.SUCCEEDED.value}}, {"result": result}),
        _attempt({"outcome": {"const": Report.FAILED.value}, **error}, retry),
        _attempt({"outcome": {"const": Report.CANCELED.value}}, error),
        _attempt({"outcome": {"const": Report.UNKNOWN.value}, **error}),
        _attempt({"outcome": {"const": Report.WAITING.value}, "wait": {**wait, "minProperties": 1}}),
    ]


def _server_messages() -> dict[str, Schema]:
    lease = {"lease_until": _ref("instant")}
    task_end = {"state": _enum(TaskState), "revision": _ref("decimal")}
    why = {"code": {"type": "string"}, "message": {"type": "string"}}
    steps = {"type": "array", "items": _ref("recorded_step"), "minItems": 1}
    steps["description"] = "What is recorded of the task, in order; only for workers that know steps."
    why_not = {name: {**schema, "description": "Why a progress was not taken."} for name, schema in why.items()}
    renewed = _item("RENEWED", {**lease, "cancel_requested": {"type": "boolean"}}, why_not)
    renewed["dependentRequired"] = {"code": ["message"], "message": ["code"]}
    held = _attempt({"task_id": _ref("id"), "state": _enum(sorted(LEASED)), **lease})
    return {
        "welcome": _object(
            {
                "type": {"const": "welcome"},
                "session_id": _ref("id"),
                "node_id": {"type": "string"},
                "server_time": _ref("instant"),
                "scan_cycle_ms": _integer(1),
                "reservation_ms": _integer(1),
                "lease_ms": _integer(1),
                "max_message_bytes": _integer(1),
                "namespace_policy": _enum(Policy),
                "resumed": {"type": "boolean"},
                "held": {"type": "array", "items": held, "maxItems": limits.CAPACITY_MAX},
            },
            {"log_bytes_max": {**_integer(1), "description": "Only after `logs`: so much is kept of an attempt."}},
        ),
        "heartbeat_ack": _answer("heartbeat_ack", {"server_time": _ref("instant")}),
        "logged": _answer("logged", {}),
        "resized": _answer("resized", {"capacity": _integer(0, limits.CAPACITY_MAX)}),
        "draining": _answer("draining", {"running": _integer(0)}),
        "drained": _object({"type": {"const": "drained"}}),
        "started": _answers(
            "started", _item("STARTED", lease, {"steps": steps}), _item("REFUSED", {"code": _enum(START_REFUSALS)})
        ),
        "renewed": _answers("renewed", renewed, _ref("lost")),
        "stepped": _answers("stepped", _item("RECORDED"), _item("ALREADY"), _ref("lost"), _item("INVALID", why)),
        "finished": _answers(
            "finished", _item("COMMITTED", task_end), _item("ALREADY", task_end), _ref("lost"), _item("INVALID", why)
        ),
        "released": _answers("released", _item("RELEASED"), _ref("lost")),
        "offer": _object(
            {
                "type": {"const": "offer"},
                "attempt_id": _ref("id"),
                "fencing_token": _ref("decimal"),
                "reserved_until": _ref("instant"),
                "task": _offered_task(),
            },
            {
                "started": {
                    **_object(lease),
                    "description": "Only after `start_on_offer`: the attempt runs already. No `start` is sent for it.",
                }
            },
            description="Without `started` an offer is not a right to run: only STARTED is.",
        ),
        "revoke": _object({"type": {"const": "revoke"}, "attempt_id": _ref("id"), "reason": _enum(RevokeReason)}),
        "cancel": _object({"type": {"const": "cancel"}, "attempt_id": _ref("id"), "reason": _enum(CancelReason)}),
        "node_drain": _object(
            {"type": {"const": "drain"}}, description="The node goes down: finish or let go, reconnect elsewhere."
        ),
        "node_error": _object(
            {
                "type": {"const": "error"},
                "code": {
                    "type": "string",
                    "pattern": "^[A-Z][A-Z_]{0,62}$",
                    "examples": sorted({*ERROR_CODES.values(), *CLOSE_CODES, "UNAVAILABLE"}),
                },
                "message": {"type": "string"},
            },
            {"re": _ref("seq")},
        ),
    }


def _offered_task() -> Schema:
    return _object(
        {
            "task_id": _ref("id"),
            "queue_id": _ref("id"),
            "handler": _ref("name"),
            "handler_version": _ref("name"),
            "payload_version": _ref("name"),
            "payload": _any_json("Digit for digit as it was submitted."),
            "attempt": {**_integer(1), "description": "The number that this start would have."},
            "available_at": _ref("instant"),
        },
        {
            "priority": {
                **_integer(limits.STRICT_PRIORITY_MIN, limits.STRICT_PRIORITY_MAX),
                "description": "Left out when 0 in an AGED namespace.",
            },
            "deadline_at": _ref("instant"),
            "attempt_timeout_ms": _integer(limits.ATTEMPT_TIMEOUT_MS_MIN, limits.ATTEMPT_TIMEOUT_MS_MAX),
            "resource_key": _ref("name"),
            "parent_task_id": _ref("id"),
            "traceparent": {"type": "string"},
        },
    )


def _object(required: Schema, optional: Schema | None = None, *, description: str | None = None) -> Schema:
    schema: Schema = {
        "type": "object",
        "properties": {**required, **(optional or {})},
        "required": list(required),
        "additionalProperties": False,
    }
    return schema if description is None else {"description": description, **schema}


def _asked(name: str, required: Schema | None = None) -> Schema:
    return _object({"type": {"const": name}, "seq": _ref("seq"), **(required or {})})


def _answer(name: str, required: Schema) -> Schema:
    return _object({"type": {"const": name}, "re": _ref("seq"), **required})


def _answers(name: str, *items: Schema) -> Schema:
    return _answer(name, {"items": _items({"oneOf": list(items)})})


def _item(status: str, required: Schema | None = None, optional: Schema | None = None) -> Schema:
    # A malformed id is echoed, cut short, so this is any string.
    return _object({"attempt_id": {"type": "string"}, "status": {"const": status}, **(required or {})}, optional)


def _items(item: Schema) -> Schema:
    return _array(item, limits.MESSAGE_ITEMS_MAX)


def _array(item: Schema, at_most: int, *, unique: bool = False) -> Schema:
    schema: Schema = {"type": "array", "items": item, "minItems": 1, "maxItems": at_most}
    return {**schema, "uniqueItems": True} if unique else schema


def _any_json(description: str) -> Schema:
    # A schema of nothing but a description says the same; json-schema-to-typescript makes an object type of that one.
    return {"description": f"Any JSON value. {description}", "anyOf": [{}]}


def _integer(minimum: int, maximum: int | None = None) -> Schema:
    schema: Schema = {"type": "integer", "minimum": minimum}
    return schema if maximum is None else {**schema, "maximum": maximum}


def _text(length_max: int, *, at_least: int = 0) -> Schema:
    schema: Schema = {"type": "string", "maxLength": length_max}
    return {**schema, "minLength": at_least} if at_least else schema


def _enum(words: Iterable[Enum]) -> Schema:
    return {"enum": [word.value for word in words]}


def _ref(name: str) -> Schema:
    return {"$ref": f"#/$defs/{name}"}


def _channel(description: str, names: Iterable[str]) -> Schema:
    return {
        "address": CHANNEL_ADDRESS,
        "description": description,
        "messages": {name: {"$ref": f"#/components/messages/{name}"} for name in names},
        "bindings": {
            "ws": {
                "method": "GET",
                "headers": {
                    "type": "object",
                    "properties": {
                        "Authorization": {"type": "string"},
                        "Sec-WebSocket-Protocol": {"const": "orbit.worker.v1"},
                    },
                    "required": ["Authorization", "Sec-WebSocket-Protocol"],
                },
            }
        },
    }


def _receive(name: str, answer: str) -> Schema:
    return {
        "action": "receive",
        "channel": {"$ref": "#/channels/worker"},
        "messages": [{"$ref": f"#/channels/worker/messages/{name}"}],
        "reply": {
            "channel": {"$ref": "#/channels/server"},
            "messages": [{"$ref": f"#/channels/server/messages/{word}"} for word in (answer, "node_error")],
        },
        "security": [{"$ref": "#/components/securitySchemes/bearer"}],
    }


def _send(name: str) -> Schema:
    return {
        "action": "send",
        "channel": {"$ref": "#/channels/server"},
        "messages": [{"$ref": f"#/channels/server/messages/{name}"}],
    }


def _message(name: str) -> Schema:
    message: Schema = {"name": name, "payload": {"$ref": f"#/components/schemas/{name}"}}
    if name in ANSWERS and name != "hello":
        message["correlationId"] = {"$ref": "#/components/correlationIds/seq"}
    elif name in ANSWERS.values() and name != "welcome":
        message["correlationId"] = {"$ref": "#/components/correlationIds/re"}
    return message


def _moved(schema: Any) -> Any:
    """The same schema with its references pointing into an AsyncAPI document."""
    if isinstance(schema, dict):
        return {
            key: value.replace("#/$defs/", "#/components/schemas/") if key == "$ref" else _moved(value)
            for key, value in schema.items()
        }
    return [_moved(item) for item in schema] if isinstance(schema, list) else schema
