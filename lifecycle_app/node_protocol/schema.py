"""The published description of the node protocol v2 (AsyncAPI 3.1 with JSON Schema 2020-12).

`node_asyncapi()` is what `/v1/node-asyncapi.json` serves. It is made from the limits and enums that the codec uses; the
tests hold the codec's own messages, and what it takes and refuses, against it.

What the site sends is closed: it will never have another member. What a node sends is open, because nodes of other
makes put more of their own state in an entry; their members are ignored.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from lifecycle_app import limits
from lifecycle_app.node_protocol import messages as codec
from lifecycle_app.node_protocol.frames import FrameType
from lifecycle_app.node_protocol.session import CloseReason
from lifecycle_app.states import AckResult, CommandAction
from lifecycle_app.statuses import SHOWN, TEXTS, NodeStatus

Schema = dict[str, Any]

CHANNEL_ADDRESS: Final = "/v1/nodes/connect"
_STATUSES: Final = ", ".join(f"{status.value} {TEXTS[SHOWN[status]]['en']}" for status in NodeStatus)


class _Message(NamedTuple):
    """One message as its frame type carries it; its schema has its name."""

    name: str
    frame_type: FrameType
    summary: str


FROM_NODE: Final[Sequence[_Message]] = (
    _Message(
        "node_identity",
        FrameType.IDENTITY,
        f"The first frame, within {limits.IDENTITY_SECONDS} s, at most {limits.UNAUTHENTICATED_FRAME_BYTES_MAX} bytes; "
        "nothing else is taken before it.",
    ),
    _Message(
        "node_hello",
        FrameType.PROTOCOL_HELLO,
        f"Within {limits.HELLO_SECONDS} s of the identity; without it, or without the feature, the node is legacy.",
    ),
    _Message(
        "report",
        FrameType.TASK_REPORT,
        "After the hello. Kept by the node until it is acknowledged, and sent again at the next connection.",
    ),
    _Message(
        "legacy_status",
        FrameType.GALLERY_STATUS,
        "What a legacy node says instead of a report; it is never acknowledged.",
    ),
)
FROM_SITE: Final[Sequence[_Message]] = (
    _Message("site_identity", FrameType.IDENTITY, "The first frame of every connection."),
    _Message("site_hello", FrameType.PROTOCOL_HELLO, "Right behind the site's identity."),
    _Message(
        "command",
        FrameType.TASK_COMMAND,
        "Once per connection until the first applied report about it, always with the same operationId.",
    ),
    _Message(
        "report_ack",
        FrameType.TASK_REPORT_ACK,
        "After the commit and never before; what could not be committed is not answered.",
    ),
    _Message("legacy_download", FrameType.DOWNLOAD_POST, "To a legacy node only."),
    _Message("legacy_delete", FrameType.DELETE_GALLERY, "To a legacy node only."),
)


def node_asyncapi() -> Schema:
    """The AsyncAPI document, seen from the site: it receives what is in `node` and sends what is in `site`."""
    return {
        "asyncapi": "3.1.0",
        "info": {"title": "Orbit storage node protocol", "version": "2.0.0", "description": _description()},
        "defaultContentType": "application/json",
        "channels": {
            "node": _channel("What a storage node sends.", FROM_NODE),
            "site": _channel("What the site sends.", FROM_SITE),
        },
        "operations": {
            **{f"receive_{message.name}": _receive(message.name) for message in FROM_NODE},
            **{
                f"send_{m.name}": {"action": "send", **_on("site", m.name)} for m in FROM_SITE if m.name != "report_ack"
            },
        },
        "components": {
            "messages": {message.name: _message(message) for message in (*FROM_NODE, *FROM_SITE)},
            "schemas": {**_values(), **_from_node(), **_from_site()},
            "correlationIds": {
                "report_id": {
                    "description": "The node's own id of a report, the same each time it is sent.",
                    "location": "$message.payload#/reportId",
                }
            },
            "securitySchemes": {
                "bearer": {
                    "type": "http",
                    "scheme": "bearer",
                    "description": "A credential with `nodes:connect`: over WebSocket in the handshake, over TCP "
                    "as the token of the identity.",
                }
            },
        },
    }


def _description() -> str:
    codes = ", ".join(f"{reason.value} {reason.name.lower()}" for reason in CloseReason)
    return (
        "Every message is one frame: one byte of type, four bytes of length (big endian), then so many bytes of JSON "
        f"in UTF-8, at most {limits.FRAME_BYTES_MAX}. The `headers` of a message here are those five bytes. Over TCP "
        "frames may arrive split or glued at any byte; over WebSocket each binary message holds one or more whole "
        f"frames and is at most {limits.NODE_MESSAGE_BYTES_MAX} bytes long. JSON is strict: no duplicate keys, at most "
        f"{limits.FRAME_JSON_DEPTH_MAX} levels, integers without fraction or exponent. Of what a node sends, unknown "
        "members are passed over; a known name in another spelling (`operationIDs`) is refused. Frame types "
        f"{FrameType.LEGACY_4.value} to {FrameType.LEGACY_9.value} are reserved and passed over. Close codes over "
        f"WebSocket: {codes}."
    )


def _values() -> dict[str, Schema]:
    return {
        "gid": _integer(limits.GID_MIN, limits.GID_MAX),
        "operation_id": {"type": "string", "pattern": "^[0-9a-f]{32}$"},
        "report_id": _text(
            limits.REPORT_ID_LENGTH_MAX,
            pattern="^[^\\u0000-\\u001f\\u007f-\\u009f]*$",
            description="Printable; unique among the node's reports.",
        ),
        "status": _integer(min(NodeStatus).value, max(NodeStatus).value, description=_STATUSES),
        "node_name": _text(
            limits.STORAGE_NODE_NAME_LENGTH_MAX,
            description="Printable, no blank at either end. A newer connection of a name replaces the older one.",
        ),
    }


def _from_node() -> dict[str, Schema]:
    token = {
        "type": ["string", "null"],
        "maxLength": codec.TOKEN_LENGTH_MAX,
        "description": "May be left out or empty over WebSocket, where the Bearer header says it.",
    }
    features = {
        "type": "array",
        "items": {"type": "string"},
        "maxItems": codec.FEATURES_MAX,
        "description": f"`{codec.RELIABLE_TASK_FEATURE}` among them, for version 2.",
    }
    revision = _integer(1, limits.REVISION_MAX, description="Higher in each newer report about a gid.")
    operation_ids = {
        "type": ["object", "null"],
        "maxProperties": limits.REPORT_TASKS_MAX,
        "propertyNames": {"pattern": "^[1-9][0-9]{0,18}$"},
        "additionalProperties": {"type": "string", "maxLength": codec.OPERATION_ID_LENGTH_MAX},
        "description": "By gid in decimal: the operationId of the command that the entry is about.",
    }
    return {
        "node_identity": _open({"name": _ref("node_name")}, token=token),
        "node_hello": _open({"protocolVersion": _integer(0, limits.REVISION_MAX), "features": features}),
        "report": _open(
            {"reportId": _ref("report_id"), "revision": revision, "galleryTasks": _entries("report_entry")},
            operationIds=operation_ids,
        ),
        "report_entry": _open(
            {"gid": _ref("gid")},
            status={"oneOf": [_ref("status"), {"type": "null"}]},
            progress={"type": ["integer", "null"], "minimum": 0, "maximum": 100, "description": "Percent."},
            deleted={"type": ["boolean", "null"], "description": "True: the files do not exist any more."},
            error={"type": ["string", "null"], "description": "Why a delete failed; the beginning is kept."},
        ),
        "legacy_status": _open({"galleryTasks": _entries("legacy_entry")}),
        "legacy_entry": _open({"gid": _ref("gid"), "status": _ref("status")}),
    }


def _from_site() -> dict[str, Schema]:
    name = _text(limits.NAME_LENGTH_MAX)
    version, features = {"const": codec.PROTOCOL_VERSION}, {"const": [codec.RELIABLE_TASK_FEATURE]}
    action = {"enum": CommandAction.values}
    result = {"enum": AckResult.values, "description": "APPLIED: something changed."}
    return {
        "site_identity": _closed(name={"type": "string"}, token={"const": ""}),
        "site_hello": _closed(protocolVersion=version, features=features),
        "command": _closed(operationId=_ref("operation_id"), action=action, gid=_ref("gid"), name=name),
        "report_ack": _closed(reportId=_ref("report_id"), result=result),
        "legacy_download": _closed(gid=_ref("gid"), name=name),
        "legacy_delete": _closed(gid=_ref("gid")),
    }


def _integer(minimum: int, maximum: int, **more: str) -> Schema:
    return {"type": "integer", "minimum": minimum, "maximum": maximum, **more}


def _text(length_max: int, **more: str) -> Schema:
    return {"type": "string", "minLength": 1, "maxLength": length_max, **more}


def _entries(name: str) -> Schema:
    return {"type": "array", "items": _ref(name), "maxItems": limits.REPORT_TASKS_MAX}


def _open(required: Mapping[str, Schema], **optional: Schema) -> Schema:
    return {"type": "object", "properties": {**required, **optional}, "required": list(required)}


def _closed(**required: Schema) -> Schema:
    return {**_open(required), "additionalProperties": False}


def _ref(name: str) -> Schema:
    return {"$ref": f"#/components/schemas/{name}"}


def _channel(description: str, messages: Sequence[_Message]) -> Schema:
    return {
        "address": CHANNEL_ADDRESS,
        "description": f"{description} Over TCP (`ORBIT_NODE_ADDR`) the same frames without an address.",
        "messages": {message.name: {"$ref": f"#/components/messages/{message.name}"} for message in messages},
        "bindings": {"ws": {"method": "GET", "headers": _open({"Authorization": {"type": "string"}})}},
    }


def _receive(name: str) -> Schema:
    operation = {
        "action": "receive",
        **_on("node", name),
        "security": [{"$ref": "#/components/securitySchemes/bearer"}],
    }
    return {**operation, "reply": _on("site", "report_ack")} if name == "report" else operation


def _on(channel: str, name: str) -> Schema:
    return {
        "channel": {"$ref": f"#/channels/{channel}"},
        "messages": [{"$ref": f"#/channels/{channel}/messages/{name}"}],
    }


def _message(message: _Message) -> Schema:
    described: Schema = {
        "name": message.name,
        "title": f"frame type {message.frame_type.value}",
        "summary": message.summary,
        "headers": _closed(type={"const": message.frame_type.value}, length=_integer(0, limits.FRAME_BYTES_MAX)),
        "payload": _ref(message.name),
    }
    if message.name in ("report", "report_ack"):
        described["correlationId"] = {"$ref": "#/components/correlationIds/report_id"}
    return described
