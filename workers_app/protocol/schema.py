"""Builds the published description of `orbit.worker.v1` (JSON Schema 2020-12, AsyncAPI 3.1) from its declarations."""

import json
import re
from typing import Any, Final, get_args

from tasks_app import limits
from tasks_app.contract.server_frames import REPLY_TYPES as ANSWERS
from tasks_app.contract.server_frames import Notification, ServerMessage
from tasks_app.contract.worker_frames import SUBPROTOCOL, WorkerMessage
from tasks_app.wire import asyncapi
from tasks_app.wire.json_schema import STRING, Schema, declared, open_object, ref
from workers_app.protocol.closing import CloseCode


def _schema_name(class_name: str) -> str:
    return re.sub("(?<!^)(?=[A-Z])", "_", class_name).lower()


CHANNEL_ADDRESS: Final = "/v1/workers/connect"
UNSOLICITED: Final = tuple(_schema_name(frame.__name__) for frame in get_args(Notification))
SERVER_MESSAGES: Final = (*ANSWERS.values(), *UNSOLICITED)


def worker_schema() -> Schema:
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
    by_class_name = declared(*get_args(WorkerMessage), *get_args(ServerMessage))
    definitions = {_schema_name(name): _in_published_form(schema) for name, schema in by_class_name.items()}
    return {
        "worker_message": {"oneOf": [ref(name) for name in ANSWERS]},
        "server_message": {"oneOf": [ref(name) for name in SERVER_MESSAGES]},
        **definitions,
        "waiting": _wait_or_snooze(definitions["waiting"]),
    }


def _in_published_form(schema: Any) -> Any:
    """Rewrites msgspec's schema: objects are closed, tags are constants, and names are in lower case."""
    if isinstance(schema, list):
        return [_in_published_form(element) for element in schema]
    if not isinstance(schema, dict):
        return schema
    # `discriminator` is a keyword of OpenAPI, which strict validators of JSON Schema refuse.
    rewritten = {key: _in_published_form(value) for key, value in schema.items() if key != "discriminator"}
    if "$ref" in schema:
        rewritten |= ref(_schema_name(schema["$ref"].rpartition("/")[2]))
    if "discriminator" in schema:
        rewritten["oneOf"] = rewritten.pop("anyOf")
    if len(schema.get("enum", ())) == 1:
        rewritten["const"] = rewritten.pop("enum")[0]
    if schema.get("type") == "object":
        rewritten["additionalProperties"] = False
    return rewritten


def _wait_or_snooze(waiting: Schema) -> Schema:
    """Splits the outcome WAITING into its two forms, which `conflicts` keeps apart in the declaration."""

    def form(required: str, *without: str) -> Schema:
        properties = {name: member for name, member in waiting["properties"].items() if name not in without}
        return {**waiting, "properties": properties, "required": [*waiting["required"], required]}

    return {"oneOf": [form("wait", "snooze"), form("snooze", "wait", "error", "postponed")]}


def _receive(name: str) -> Schema:
    reply = asyncapi.on("server", ANSWERS[name], "node_error")
    return {"action": "receive", **asyncapi.on("worker", name), "reply": reply, "security": asyncapi.SECURITY}


def _message(name: str) -> Schema:
    message: Schema = {"name": name, "payload": ref(name)}
    if name in ANSWERS and name != "hello":
        message["correlationId"] = {"$ref": "#/components/correlationIds/seq"}
    elif name in ANSWERS.values() and name != "welcome":
        message["correlationId"] = {"$ref": "#/components/correlationIds/re"}
    return message
