"""Builds the published description of `orbit.worker.v1` (JSON Schema 2020-12, AsyncAPI 3.1).

`worker_schema()` is what `/v1/worker-schema.json` serves, `worker_asyncapi()` what `/v1/worker-asyncapi.json` serves.
Both are made from the limits and enums that the codec uses; the tests validate every message of the suite against them.

The worker is the *client*, and an *item* is the part of a message that concerns one attempt. If an item breaks a limit
on length or size, or combines members wrongly, the server refuses only that item. Any other client message that does
not validate ends the connection with the close code 4400 (`CloseCode.PROTOCOL`).

`_definitions` collects the named schemas, and `ref(name)` refers to one of them. `exact_object(required, optional)`
describes an object that may have only those members, and `described(schema, text)` adds a description.
"""

import json
from collections.abc import Iterable
from enum import Enum
from typing import Any, Final

from tasks_app import limits
from tasks_app.rules.attempt_items import START_REFUSALS, Hold, StepEvent
from tasks_app.rules.endings import DRAIN_EXPIRED, Report
from tasks_app.states import LEASED, Finding, InquiryKind, Policy, TaskState
from tasks_app.wire import asyncapi
from tasks_app.wire.json_schema import BOOLEAN, STRING, Schema, described, exact_object, integer, open_object, ref
from workers_app.protocol.client_messages import (
    LOG_LINES_DROPPED_MAX,
    MINOR_VERSION_PATTERN,
    PROTOCOL_VERSION,
    SEQ_MAX,
    SUBPROTOCOL,
)
from workers_app.protocol.closing import CLOSE_CODES, ERROR_CODES, CloseCode
from workers_app.protocol.server_messages import CancelReason, RevokeReason

CHANNEL_ADDRESS: Final = "/v1/workers/connect"

# Each message of a worker and its answer. A message is numbered in `seq`, and its answer repeats that number in `re`.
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
    "inquire": "inquired",
    "answer": "answered",
}
# The server's messages that are not the regular answer to one. `node_drain` and `node_error` are the schemas' names for
# the types `drain` and `error`.
UNSOLICITED: Final = ("offer", "revoke", "cancel", "inquiries_due", "node_drain", "drained", "node_error")
SERVER_MESSAGES: Final = (*ANSWERS.values(), *UNSOLICITED)


def worker_schema() -> Schema:
    """The JSON Schema of every message, both directions; one message is one of `$defs`."""
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "$id": "urn:orbit:worker:v1",
        "title": "orbit.worker.v1",
        "description": (
            f"Messages of the WebSocket subprotocol orbit.worker.v1 at {CHANNEL_ADDRESS}. Each is a text "
            f"frame of at most {limits.FRAME_BYTES_MAX} bytes that contains one JSON object. Worker messages "
            f"are parsed strictly: no duplicate keys, no unknown fields, and at most {limits.JSON_DEPTH_MAX} "
            "levels of nesting."
        ),
        "oneOf": [{"$ref": "#/$defs/worker_message"}, {"$ref": "#/$defs/server_message"}],
        # `ref` writes references for the AsyncAPI document, so they are rewritten to point into `$defs`.
        "$defs": json.loads(json.dumps(_definitions()).replace("#/components/schemas/", "#/$defs/")),
    }


def worker_asyncapi() -> Schema:
    """The AsyncAPI 3.1 document of the same messages, seen from the server: it receives `worker`, it sends `server`."""
    description = (
        "Workers pull tasks over one WebSocket, subprotocol `orbit.worker.v1`. Every worker message except `hello` "
        "carries `seq` and gets exactly one reply with the same number in `re`. Close codes: "
        f"{', '.join(f'{code.value} {code.name.lower()}' for code in CloseCode)}."
    )
    headers = open_object({"Authorization": STRING, "Sec-WebSocket-Protocol": {"const": SUBPROTOCOL}})
    return asyncapi.document(
        {"title": "Orbit worker protocol", "version": "1.0.0", "description": description},
        channels={
            "worker": asyncapi.channel(CHANNEL_ADDRESS, "Messages sent by a worker.", ANSWERS, headers),
            "server": asyncapi.channel(CHANNEL_ADDRESS, "Messages sent by the server.", SERVER_MESSAGES, headers),
        },
        operations={
            **{f"receive_{name}": _receive(name) for name in ANSWERS},
            **{f"send_{name}": {"action": "send", **asyncapi.on("server", name)} for name in UNSOLICITED},
        },
        credential="A credential with `workers:connect` and `workers:consume`, sent in the handshake.",
        messages={name: _message(name) for name in (*ANSWERS, *SERVER_MESSAGES)},
        schemas=_definitions(),
        correlationIds={
            "seq": asyncapi.correlation_id("seq", "The sequence number of a worker message."),
            "re": asyncapi.correlation_id("re", "The sequence number of the message that this one replies to."),
        },
    )


def _definitions() -> dict[str, Schema]:
    return {
        "worker_message": {"oneOf": [ref(name) for name in ANSWERS]},
        "server_message": {"oneOf": [ref(name) for name in SERVER_MESSAGES]},
        **_client_messages(),
        **_server_messages(),
        **_inquiry_messages(),
        **_values(),
    }


def _values() -> dict[str, Schema]:
    """The schemas of values that several messages refer to."""
    open_step = {"name": ref("name"), "state": {"const": "OPEN"}}
    done_step = {
        "name": ref("name"),
        "state": {"const": "DONE"},
        "result": _any_json("The result that the worker reported."),
    }
    return {
        "id": {"type": "string", "pattern": "^[0-9a-f]{32}$"},
        "instant": {
            "type": "string",
            "pattern": "^[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-9]{2}(\\.[0-9]{6})?Z$",
            "description": "An RFC 3339 timestamp in UTC, with six fractional digits or none.",
        },
        "decimal": {
            "type": "string",
            "pattern": "^[1-9][0-9]{0,18}$",
            "description": "A positive integer encoded as a string.",
        },
        "seq": integer(1, SEQ_MAX),
        "name": {
            **_text(limits.NAME_LENGTH_MAX, at_least=1),
            "description": "Printable characters, with no leading or trailing space.",
        },
        "step_name": {
            **_text(limits.NAME_LENGTH_MAX, at_least=1),
            "not": {"pattern": f"^{limits.SIGNAL_PREFIX}"},
            "description": f"Printable characters. Must not start with `{limits.SIGNAL_PREFIX}`.",
        },
        "recorded_step": {"oneOf": [exact_object(open_step), exact_object(done_step)]},
        "held_item": _attempt(),  # an item that only names one of the worker's attempts
        "error_report": exact_object(
            {
                "code": _text(limits.ERROR_CODE_LENGTH_MAX, at_least=1),
                "message": _text(limits.ERROR_MESSAGE_LENGTH_MAX),
            },
            {"details": _any_json(f"At most {limits.ERROR_DETAILS_BYTES_MAX} bytes.")},
        ),
        "lost": _item("LOST"),  # the result for an attempt that the worker no longer has
        # An interrupted attempt's external calls may still arrive. Until this time has passed, a worker's finding that
        # the attempt had no effect (NOT_DONE) is therefore not final.
        "waiting_time": integer(
            0, limits.RECONCILE_AFTER_MS_MAX, description="Milliseconds before an inquiry's NOT_DONE counts."
        ),
    }


def _client_messages() -> dict[str, Schema]:
    """The schemas of the worker's messages by name, apart from those about inquiries.

    `resize` changes how many tasks the worker takes, and `drain` stops its offers. The messages with `items` act on
    attempts: `start` a reserved one, `release` one that has not run, `renew` a lease, record a `step` or `log` lines,
    or `finish` with an outcome.
    """
    held_items = _items(ref("held_item"))
    flag = {"type": "boolean", "default": False}
    progress = exact_object({"percent": integer(0, 100)}, {"message": _text(limits.PROGRESS_MESSAGE_LENGTH_MAX)})
    log_text = {
        "type": "string",
        "description": "Complete log lines. The server keeps the last 64 KiB of each attempt.",
    }
    dropped = integer(
        0, LOG_LINES_DROPPED_MAX, default=0, description="The number of lines dropped before these lines."
    )
    reserve = integer(
        0, limits.CAPACITY_MAX, default=0, description="The part of `capacity` that is beyond the worker's slots."
    )
    unstarted = described(flag, "The offer included `started`, but the worker has not run the task.")
    return {
        "hello": {
            "description": (
                "The first message, which must arrive within 5 seconds. Set `session_id` to resume an earlier session."
            ),
            **_hello(flag),
        },
        "heartbeat": _request("heartbeat"),
        "resize": _request("resize", {"capacity": integer(0, limits.CAPACITY_MAX)}, {"reserve": reserve}),
        "drain": _request("drain"),
        "start": _request("start", {"items": held_items}),
        "release": _request("release", {"items": _items(_attempt({}, {"unstarted": unstarted}))}),
        "log": _request("log", {"items": _items(_attempt({"text": log_text}, {"dropped": dropped}))}),
        "renew": _request("renew", {"items": _items(_attempt({}, {"progress": progress}))}),
        "step": _request("step", {"items": _items({"oneOf": _step_items()})}),
        "finish": _request("finish", {"items": _items({"oneOf": _finish_items()})}),
    }


def _hello(flag: Schema) -> Schema:
    """The schema of `hello`. `flag` is the schema of a boolean that is false by default."""
    atomic = described(flag, "The handler commits a completion record with its work. Excludes `reconcile_after_ms`.")
    handler = exact_object(
        {"handler": ref("name"), "handler_version": ref("name")},
        {"atomic": atomic, "reconcile_after_ms": ref("waiting_time")},
    )
    return exact_object(
        {
            "type": {"const": "hello"},
            "protocol": {"const": PROTOCOL_VERSION},
            "worker_name": ref("name"),
            "capacity": integer(limits.CAPACITY_MIN, limits.CAPACITY_MAX),
            "queues": _array(ref("id"), limits.HELLO_QUEUES_MAX, uniqueItems=True),
            "handlers": _array(handler, limits.HELLO_HANDLERS_MAX, uniqueItems=True),
        },
        {
            "resource_keys": flag,
            "start_on_offer": described(
                flag, "The worker runs every offered task immediately, so offers can include `started`."
            ),
            "steps": described(
                flag, "The worker supports steps. Tasks with recorded steps are offered only to such workers."
            ),
            "logs": described(
                flag, "The worker supports `log` messages. It can send them if `welcome` includes `log_bytes_max`."
            ),
            "late_results": described(flag, "A success that this worker reports late can resolve an UNKNOWN task."),
            "inquiries": described(flag, "The worker answers inquiries. `atomic` and `reconcile_after_ms` need it."),
            "normal_reserved_slots": described(
                integer(0, limits.CAPACITY_MAX - 1, default=0),
                "Must be 0 in an AGED namespace and less than `capacity` in a STRICT one.",
            ),
            "session_id": ref("id"),
            "sdk": _text(limits.SDK_NAME_LENGTH_MAX),
            "min_server_version": described(
                {"type": "string", "pattern": MINOR_VERSION_PATTERN}, "An older server refuses the worker."
            ),
        },
    )


def _attempt(required: Schema | None = None, optional: Schema | None = None) -> Schema:
    """An object that names an attempt by its id and fencing token, with these further members."""
    return exact_object({"attempt_id": ref("id"), "fencing_token": ref("decimal"), **(required or {})}, optional)


def _step_items() -> list[Schema]:
    """The forms that an item of `step` can have, one for each event."""
    result = {**_any_json("The steps of a task can total at most 512 KiB."), "default": None}
    call = _any_json(f"Returned in the inquiry. At most {limits.RECONCILE_CALL_BYTES_MAX} bytes.")
    reconcile = exact_object({"after_ms": ref("waiting_time")}, {"call": call})
    return [
        _attempt({"name": ref("step_name"), "event": {"const": StepEvent.BEGUN.value}}, {"reconcile": reconcile}),
        _attempt({"name": ref("step_name"), "event": {"const": StepEvent.UNDONE.value}}),
        _attempt({"name": ref("step_name"), "event": {"const": StepEvent.DONE.value}}, {"result": result}),
    ]


def _finish_items() -> list[Schema]:
    """The forms that an item of `finish` can have: one for each outcome, and a second WAITING for a snooze."""
    result = {**_any_json(f"At most {limits.RESULT_BYTES_MAX} bytes."), "default": None}
    error = {"error": ref("error_report")}
    retry = {"retryable": {"type": "boolean", "default": True}, "retry_after_ms": integer(0, limits.HORIZON_MS_MAX)}
    retry["retry_requested"] = described(BOOLEAN, "The task asked to run again. The mode ON_REQUEST needs this.")
    signals = _array(_text(limits.SIGNAL_NAME_LENGTH_MAX, at_least=1), limits.WAIT_SIGNALS_MAX)
    # Unlike the server's instants, it may have any offset and any number of fractional digits up to six.
    until = {"type": "string", "format": "date-time", "description": f"At most {limits.HORIZON_DAYS_MAX:,} days ahead."}
    wait = exact_object({}, {"until": until, "signals": signals, "children": {"const": True}})
    wait = {"description": "The task resumes when the first of these conditions is met.", **wait, "minProperties": 1}
    wait_causes = {
        "error": described(ref("error_report"), "The wait is a retry after this error."),
        "postponed": described(BOOLEAN, "The task is still due, but the worker cannot run it before `until`."),
    }
    snooze = exact_object({"after_ms": integer(0, limits.HORIZON_MS_MAX)}, {"hold": _enum(Hold)})
    snooze = described(snooze, "The attempt had no effect. With `hold`, other tasks wait too, for at most a day.")
    lost_outcome = described(
        {"const": Report.LEASE_ENDED.value}, f"The error code `{DRAIN_EXPIRED}` marks an orderly stop."
    )
    next_member = {"next": described(ref("held_item"), "A reservation to start in the slot that this attempt frees.")}
    return [
        _attempt({"outcome": {"const": Report.SUCCEEDED.value}}, {"result": result, **next_member}),
        _attempt({"outcome": {"const": Report.FAILED.value}, **error}, retry | next_member),
        _attempt({"outcome": {"const": Report.CANCELED.value}}, error | next_member),
        _attempt({"outcome": {"const": Report.UNKNOWN.value}, **error}, next_member),
        _attempt({"outcome": {"const": Report.WAITING.value}, "wait": wait}, wait_causes | next_member),
        _attempt({"outcome": lost_outcome, **error}, next_member),
        _attempt({"outcome": {"const": Report.WAITING.value}, "snooze": snooze}, next_member),
    ]


def _server_messages() -> dict[str, Schema]:
    """The schemas of the server's messages by name, apart from those about inquiries."""
    lease = {"lease_until": ref("instant")}
    task_end = {"state": _enum(TaskState), "revision": ref("decimal")}
    error_fields = {"code": STRING, "message": STRING}
    steps = {"type": "array", "items": ref("recorded_step"), "minItems": 1}
    steps["description"] = "The task's recorded steps, in order. Sent only to workers that support steps."
    progress_error = {
        name: {**schema, "description": "Why the progress update was rejected."}
        for name, schema in error_fields.items()
    }
    canceled = {"cancel_requested": described({"const": True}, "The task was asked to stop.")}
    renewed = _item("RENEWED", {**lease, "cancel_requested": BOOLEAN}, progress_error)
    renewed["dependentRequired"] = {"code": ["message"], "message": ["code"]}
    examples = sorted({*ERROR_CODES.values(), *CLOSE_CODES, "UNAVAILABLE"})
    error_code = {"type": "string", "pattern": "^[A-Z][A-Z_]{0,62}$", "examples": examples}
    start_results = (_item("STARTED", lease, {"steps": steps}), _item("REFUSED", {"code": _enum(START_REFUSALS)}))
    next_member = {"next": {"description": "The result of starting the item's `next`.", "oneOf": list(start_results)}}
    return {
        "welcome": _welcome(),
        "heartbeat_ack": _answer("heartbeat_ack", {"server_time": ref("instant")}),
        "logged": _answer("logged", {}),
        "resized": _answer("resized", {"capacity": integer(0, limits.CAPACITY_MAX)}),
        "draining": _answer("draining", {"running": integer(0)}),
        "drained": exact_object({"type": {"const": "drained"}}),
        "started": _answers("started", *start_results),
        "renewed": _answers(
            "renewed",
            renewed,
            _item("LOST", {}, {"may_continue": described({"const": True}, "This Celery task need not stop yet.")}),
        ),
        "stepped": _answers(
            "stepped",
            _item("RECORDED", {}, canceled),
            _item("ALREADY", {}, canceled),
            ref("lost"),
            _item("INVALID", error_fields),
        ),
        "finished": _answers(
            "finished",
            _item("COMMITTED", task_end, next_member),
            _item("ALREADY", task_end, next_member),
            _item("LOST", {}, next_member),
            _item("INVALID", error_fields),
        ),
        "released": _answers("released", _item("RELEASED"), ref("lost")),
        "offer": {
            "description": (
                "Unless the offer includes `started`, the worker must receive STARTED before it runs the task."
            ),
            **_offer(),
        },
        "revoke": exact_object({"type": {"const": "revoke"}, "attempt_id": ref("id"), "reason": _enum(RevokeReason)}),
        "cancel": exact_object({"type": {"const": "cancel"}, "attempt_id": ref("id"), "reason": _enum(CancelReason)}),
        "node_drain": {
            "description": "The node is shutting down. Finish or release your tasks and connect to another node.",
            **exact_object({"type": {"const": "drain"}}),
        },
        "node_error": exact_object(
            {"type": {"const": "error"}, "code": error_code, "message": STRING}, {"re": ref("seq")}
        ),
    }


def _welcome() -> Schema:
    """The schema of `welcome`. Its member `held` lists the attempts that a resumed session still owns."""
    held = _attempt({"task_id": ref("id"), "state": _enum(sorted(LEASED)), "lease_until": ref("instant")})
    start_next = described(
        BOOLEAN, "The node supports `next` in `finish`, `reserve` in `resize` and `unstarted` in `release`."
    )
    log_bytes_max = integer(1, description="Log bytes kept per attempt. Sent only if `hello` set `logs`.")
    return exact_object(
        {
            "type": {"const": "welcome"},
            "session_id": ref("id"),
            "node_id": STRING,
            "server_time": ref("instant"),
            "scan_cycle_ms": integer(1),
            "reservation_ms": integer(1),
            "lease_ms": integer(1),
            "max_message_bytes": integer(1),
            "namespace_policy": _enum(Policy),
            "resumed": BOOLEAN,
            "held": {"type": "array", "items": held, "maxItems": limits.CAPACITY_MAX},
        },
        {
            "log_bytes_max": log_bytes_max,
            "start_next": start_next,
            "inquiries": BOOLEAN,
            "retry_requests": described(BOOLEAN, "The node supports `retry_requested` in `finish`."),
            "wait_causes": described(BOOLEAN, "The node supports `error` and `postponed` with `WAITING`."),
            "snoozes": described(BOOLEAN, "The node supports `snooze` in `finish`."),
            "loss_reports": described(BOOLEAN, "The node supports the outcome `LOST` in `finish`."),
            "api_refusal": described(
                {"type": "string"}, "Why the HTTP API would refuse requests with the headers of this handshake."
            ),
        },
    )


def _inquiry_messages() -> dict[str, Schema]:
    """The schemas of the messages about inquiries, in both directions.

    The server sends `inquiries_due`. The worker asks for one with `inquire`, and gets it in `inquired`. It reports its
    finding in `answer`, which the server confirms with `answered`.
    """
    inquiry = exact_object(
        {
            "inquiry_id": ref("id"),
            "kind": _enum([InquiryKind.TASK, InquiryKind.STEP, InquiryKind.ATOMIC]),
            "fencing_token": {"type": "string", "pattern": "^[0-9]{1,19}$", "description": "The task's latest token."},
            "task": _task("The number of the last attempt."),
        },
        {"attempt_id": ref("id"), "step": ref("name"), "call": _any_json("As sent when the step began.")},
    )
    result = _any_json(f"Only with DONE. At most {limits.RESULT_BYTES_MAX} bytes.")
    error = described(ref("error_report"), "Required with FAILED, and allowed with UNDECIDED.")
    return {
        "inquiries_due": exact_object({"type": {"const": "inquiries_due"}}),
        "inquire": _request("inquire"),
        "inquired": _answer("inquired", {}, {"inquiry": inquiry}),
        "answer": _request(
            "answer",
            {"task_id": ref("id"), "inquiry_id": ref("id"), "finding": _enum(Finding)},
            {"result": result, "error": error},
        ),
        "answered": _answer(
            "answered",
            {"status": {"enum": ["COMMITTED", "RECORDED", "LOST", "INVALID"]}},
            {"state": _enum(TaskState), "revision": ref("decimal"), "code": STRING, "message": STRING},
        ),
    }


def _task(attempt_description: str) -> Schema:
    """The member `task` of an offer or an inquiry. The two differ only in the meaning of `attempt`."""
    priority = integer(limits.STRICT_PRIORITY_MIN, limits.STRICT_PRIORITY_MAX)
    return exact_object(
        {
            "task_id": ref("id"),
            "queue_id": ref("id"),
            "handler": ref("name"),
            "handler_version": ref("name"),
            "payload_version": ref("name"),
            "payload": _any_json("Numbers are preserved exactly as submitted."),
            "attempt": integer(1, description=attempt_description),
            "available_at": ref("instant"),
        },
        {
            "priority": described(priority, "Omitted if it is 0 in an AGED namespace."),
            "deadline_at": ref("instant"),
            "attempt_timeout_ms": integer(limits.ATTEMPT_TIMEOUT_MS_MIN, limits.ATTEMPT_TIMEOUT_MS_MAX),
            "resource_key": ref("name"),
            "parent_task_id": ref("id"),
            "traceparent": STRING,
            "origin": STRING,
            "first_task_id": ref("id"),
            "sequence_key": ref("name"),
            "tags": {"type": "array", "items": ref("name")},
            "sensitive": described({"const": True}, "Keep the payload out of logs, errors and progress messages."),
            "repeatable": described({"const": True}, "The retry mode is SAFE: a lost lease can start another attempt."),
            "exclusive": described({"const": True}, "A key forbids other tasks to run beside this one."),
        },
    )


def _offer() -> Schema:
    task = _task("The attempt number that the task gets if it starts.")
    attempt = {"attempt_id": ref("id"), "fencing_token": ref("decimal"), "reserved_until": ref("instant")}
    started = described(
        exact_object({"lease_until": ref("instant")}),
        "Sent only if `hello` set `start_on_offer`. The attempt has already started, so do not send `start`.",
    )
    limited = described(
        {"const": True}, "A start rate applies, or `max_running` is nearly reached. Do not keep the task in a reserve."
    )
    return exact_object({"type": {"const": "offer"}, **attempt, "task": task}, {"started": started, "limited": limited})


def _request(name: str, required: Schema | None = None, optional: Schema | None = None) -> Schema:
    """A worker's message of the type `name`."""
    return exact_object({"type": {"const": name}, "seq": ref("seq"), **(required or {})}, optional)


def _answer(name: str, required: Schema, optional: Schema | None = None) -> Schema:
    """The server's answer of the type `name`."""
    return exact_object({"type": {"const": name}, "re": ref("seq"), **required}, optional)


def _answers(name: str, *items: Schema) -> Schema:
    """An answer with a list of results, each of which matches one of `items`."""
    return _answer(name, {"items": _items({"oneOf": list(items)})})


def _item(status: str, required: Schema | None = None, optional: Schema | None = None) -> Schema:
    """The result for one attempt in an answer."""
    # The server echoes the start of a malformed id, so `attempt_id` can be any string.
    return exact_object({"attempt_id": STRING, "status": {"const": status}, **(required or {})}, optional)


def _items(item: Schema) -> Schema:
    return _array(item, limits.MESSAGE_ITEMS_MAX)


def _array(item: Schema, at_most: int, **more: Any) -> Schema:
    return {"type": "array", "items": item, "minItems": 1, "maxItems": at_most, **more}


def _any_json(description: str) -> Schema:
    # A schema with only a description is equivalent, but json-schema-to-typescript turns that into an object type.
    return {"description": f"Any JSON value. {description}", "anyOf": [{}]}


def _text(length_max: int, *, at_least: int = 0) -> Schema:
    schema: Schema = {"type": "string", "maxLength": length_max}
    return {**schema, "minLength": at_least} if at_least else schema


def _enum(words: Iterable[Enum]) -> Schema:
    return {"enum": [word.value for word in words]}


def _receive(name: str) -> Schema:
    """The AsyncAPI operation in which the server receives this message and replies."""
    reply = asyncapi.on("server", ANSWERS[name], "node_error")
    return {"action": "receive", **asyncapi.on("worker", name), "reply": reply, "security": asyncapi.SECURITY}


def _message(name: str) -> Schema:
    """The AsyncAPI message of this name. It says where the sequence number is in a request or its answer."""
    message: Schema = {"name": name, "payload": ref(name)}
    if name in ANSWERS and name != "hello":
        message["correlationId"] = {"$ref": "#/components/correlationIds/seq"}
    elif name in ANSWERS.values() and name != "welcome":
        message["correlationId"] = {"$ref": "#/components/correlationIds/re"}
    return message
