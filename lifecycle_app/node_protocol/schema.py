"""The published description of the node protocol v2 (AsyncAPI 3.1 with JSON Schema 2020-12).

The protocol calls the server the *site*.
"""

from typing import Final

from lifecycle_app import limits
from lifecycle_app.node_protocol import messages as codec
from lifecycle_app.node_protocol.messages import FrameType
from lifecycle_app.node_protocol.session import CloseReason
from lifecycle_app.states import DISPLAY_STATUSES, TEXTS, AckResult, CommandAction, NodeStatus
from tasks_app.wire import asyncapi
from tasks_app.wire.json_schema import STRING, Schema, exact_object, integer, open_object, ref, text

CHANNEL_ADDRESS: Final = "/v1/nodes/connect"
_STATUSES: Final = ", ".join(f"{status.value} {TEXTS[DISPLAY_STATUSES[status]]['en']}" for status in NodeStatus)


_Messages = dict[str, tuple[FrameType, str]]

FROM_NODE: Final[_Messages] = {
    "node_identity": (
        FrameType.IDENTITY,
        (
            f"The node's first frame. It must arrive within {limits.IDENTITY_SECONDS} s and be at most "
            f"{limits.UNAUTHENTICATED_FRAME_BYTES_MAX} bytes. No other frame is accepted before it."
        ),
    ),
    "node_hello": (
        FrameType.PROTOCOL_HELLO,
        (
            f"Must arrive within {limits.HELLO_SECONDS} s of the identity. A node that sends no hello, or omits "
            "the reliable task feature, is treated as a legacy node."
        ),
    ),
    "report": (
        FrameType.TASK_REPORT,
        (
            "Sent after the hello. The node keeps each report until it is acknowledged, and resends it after "
            "reconnecting."
        ),
    ),
    "legacy_status": (
        FrameType.GALLERY_STATUS,
        "Sent by a legacy node instead of a report. It is never acknowledged.",
    ),
}
FROM_SITE: Final[_Messages] = {
    "site_identity": (FrameType.IDENTITY, "The first frame of every connection."),
    "site_hello": (FrameType.PROTOCOL_HELLO, "Sent immediately after the server's identity."),
    "command": (
        FrameType.TASK_COMMAND,
        (
            "Sent once per connection, always with the same operationId, until the first report about the "
            "operation is applied."
        ),
    ),
    "report_ack": (
        FrameType.TASK_REPORT_ACK,
        "Sent only after the report is committed. A report that could not be committed is not acknowledged.",
    ),
    "legacy_download": (FrameType.DOWNLOAD_POST, "Sent only to legacy nodes."),
    "legacy_delete": (FrameType.DELETE_GALLERY, "Sent only to legacy nodes."),
}


def node_asyncapi() -> Schema:
    # The acknowledgement gets no operation of its own, because `_receive` describes it as the reply to a report.
    unsolicited = [name for name in FROM_SITE if name != "report_ack"]
    report_id = asyncapi.correlation_id(
        "reportId", "The ID that the node assigns to a report. It stays the same when the report is resent."
    )
    return asyncapi.document(
        {"title": "Orbit storage node protocol", "version": "2.0.0", "description": _description()},
        channels={
            "node": _channel("Messages sent by a storage node.", FROM_NODE),
            "site": _channel("Messages sent by the server.", FROM_SITE),
        },
        operations={
            **{f"receive_{name}": _receive(name) for name in FROM_NODE},
            **{f"send_{name}": {"action": "send", **asyncapi.on("site", name)} for name in unsolicited},
        },
        credential=(
            "A credential with `nodes:connect`. Over WebSocket, send it in the handshake. Over TCP, send it as "
            "the token in the identity frame."
        ),
        messages={name: _message(name, *message) for name, message in (FROM_NODE | FROM_SITE).items()},
        schemas={**_values(), **_from_node(), **_from_site()},
        correlationIds={"report_id": report_id},
    )


def _description() -> str:
    codes = ", ".join(f"{reason.value} {reason.name.lower()}" for reason in CloseReason)
    return (
        "Each message is one frame: a one-byte type, a four-byte big-endian length, and a UTF-8 JSON body of "
        f"that length, at most {limits.FRAME_BYTES_MAX} bytes. In this document, a message's `headers` are "
        "the first five bytes. Over TCP, frames can be split or combined at any byte. Over WebSocket, each "
        f"binary message contains one or more complete frames and is at most {limits.NODE_MESSAGE_BYTES_MAX} "
        f"bytes long. JSON is parsed strictly: no duplicate keys, at most {limits.FRAME_JSON_DEPTH_MAX} "
        "levels of nesting, and no fraction or exponent in integers. The server ignores unknown fields, in a "
        "report's entry whatever they contain, but rejects a known field with different spelling (such as "
        "`operationIDs`). Frame types "
        f"{FrameType.LEGACY_4.value} to {FrameType.LEGACY_9.value} are reserved and ignored. WebSocket close "
        f"codes: {codes}."
    )


def _values() -> dict[str, Schema]:
    printable = "^[^\\u0000-\\u001f\\u007f-\\u009f]*$"
    node_name = (
        "Printable characters, with no leading or trailing space. A new connection replaces an existing one with "
        "the same name."
    )
    return {
        "gid": integer(limits.GID_MIN, limits.GID_MAX),
        "operation_id": {"type": "string", "pattern": "^[0-9a-f]{32}$"},
        "report_id": text(
            1,
            limits.REPORT_ID_LENGTH_MAX,
            pattern=printable,
            description="Printable characters. Must be unique among the node's reports.",
        ),
        "status": integer(min(NodeStatus).value, max(NodeStatus).value, description=_STATUSES),
        "node_name": text(1, limits.STORAGE_NODE_NAME_LENGTH_MAX, description=node_name),
    }


def _from_node() -> dict[str, Schema]:
    token = {
        "type": ["string", "null"],
        "maxLength": codec.TOKEN_LENGTH_MAX,
        "description": "Can be omitted or empty over WebSocket, where the Authorization header carries the token.",
    }
    features = {
        "type": "array",
        "items": STRING,
        "maxItems": codec.FEATURES_MAX,
        "description": f"Must include `{codec.RELIABLE_TASK_FEATURE}` to use protocol version 2.",
    }
    revision = integer(1, limits.REVISION_MAX, description="Increases with each new report about a gid.")
    operation_ids = {
        "type": ["object", "null"],
        "maxProperties": limits.REPORT_TASKS_MAX,
        "propertyNames": {"pattern": "^[1-9][0-9]{0,18}$"},
        "additionalProperties": {"type": "string", "maxLength": codec.OPERATION_ID_LENGTH_MAX},
        "description": "Maps each gid, in decimal, to the operationId of the command that its entry refers to.",
    }
    entry = {
        "status": {"oneOf": [ref("status"), {"type": "null"}]},
        "progress": {"type": ["integer", "null"], "minimum": 0, "maximum": 100, "description": "Percent."},
        "deleted": {"type": ["boolean", "null"], "description": "True if the files no longer exist."},
        "error": {
            "type": ["string", "null"],
            "description": "The reason the deletion failed. Long text is truncated.",
        },
    }
    return {
        "node_identity": open_object({"name": ref("node_name")}, {"token": token}),
        "node_hello": open_object({"protocolVersion": integer(0, limits.REVISION_MAX), "features": features}),
        "report": open_object(
            {"reportId": ref("report_id"), "revision": revision, "galleryTasks": _entries("report_entry")},
            {"operationIds": operation_ids},
        ),
        "report_entry": open_object({"gid": ref("gid")}, entry),
        "legacy_status": open_object({"galleryTasks": _entries("legacy_entry")}),
        "legacy_entry": open_object({"gid": ref("gid"), "status": ref("status")}),
    }


def _from_site() -> dict[str, Schema]:
    name = text(1, limits.NAME_LENGTH_MAX)
    version, features = {"const": codec.PROTOCOL_VERSION}, {"const": [codec.RELIABLE_TASK_FEATURE]}
    action = {"enum": CommandAction.values}
    result = {"enum": AckResult.values, "description": "APPLIED means that the report changed the stored state."}
    return {
        "site_identity": _closed(name=STRING, token={"const": ""}),
        "site_hello": _closed(protocolVersion=version, features=features),
        "command": _closed(operationId=ref("operation_id"), action=action, gid=ref("gid"), name=name),
        "report_ack": _closed(reportId=ref("report_id"), result=result),
        "legacy_download": _closed(gid=ref("gid"), name=name),
        "legacy_delete": _closed(gid=ref("gid")),
    }


def _closed(**required: Schema) -> Schema:
    return exact_object(required)


def _entries(name: str) -> Schema:
    return {"type": "array", "items": ref(name), "maxItems": limits.REPORT_TASKS_MAX}


def _channel(description: str, messages: _Messages) -> Schema:
    description += " TCP connections (`ORBIT_NODE_ADDR`) use the same frames and have no channel address."
    return asyncapi.channel(CHANNEL_ADDRESS, description, messages, open_object({"Authorization": STRING}))


def _receive(name: str) -> Schema:
    operation = {"action": "receive", **asyncapi.on("node", name), "security": asyncapi.SECURITY}
    return {**operation, "reply": asyncapi.on("site", "report_ack")} if name == "report" else operation


def _message(name: str, frame_type: FrameType, summary: str) -> Schema:
    message: Schema = {
        "name": name,
        "title": f"frame type {frame_type.value}",
        "summary": summary,
        "headers": _closed(type={"const": frame_type.value}, length=integer(0, limits.FRAME_BYTES_MAX)),
        "payload": ref(name),
    }
    if name in ("report", "report_ack"):
        message["correlationId"] = {"$ref": "#/components/correlationIds/report_id"}
    return message
