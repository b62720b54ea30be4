"""The published description of the node protocol v2 (AsyncAPI 3.1 with JSON Schema 2020-12).

`node_asyncapi()` is what `/v1/node-asyncapi.json` serves. It is made from the limits and enums that the codec uses; the
tests hold the codec's own messages, and what it takes and refuses, against it.

What the site sends is closed: it will never have another member. What a node sends is open, because nodes of other
makes put more of their own state in an entry; their members are ignored.
"""

from typing import Final

from lifecycle_app import limits
from lifecycle_app.node_protocol import messages as codec
from lifecycle_app.node_protocol.frames import FrameType
from lifecycle_app.node_protocol.session import CloseReason
from lifecycle_app.states import AckResult, CommandAction
from lifecycle_app.statuses import SHOWN, TEXTS, NodeStatus
from tasks_app.wire import asyncapi
from tasks_app.wire.json_schema import STRING, Schema, exact_object, integer, open_object, ref, text

CHANNEL_ADDRESS: Final = "/v1/nodes/connect"
_STATUSES: Final = ", ".join(f"{status.value} {TEXTS[SHOWN[status]]['en']}" for status in NodeStatus)


# The name of each message and of its schema -> its frame type and summary.
_Messages = dict[str, tuple[FrameType, str]]

FROM_NODE: Final[_Messages] = {
    "node_identity": (
        FrameType.IDENTITY,
        f"The first frame, within {limits.IDENTITY_SECONDS} s, at most {limits.UNAUTHENTICATED_FRAME_BYTES_MAX} bytes; "
        "nothing else is taken before it.",
    ),
    "node_hello": (
        FrameType.PROTOCOL_HELLO,
        f"Within {limits.HELLO_SECONDS} s of the identity; without it, or without the feature, the node is legacy.",
    ),
    "report": (
        FrameType.TASK_REPORT,
        "After the hello. Kept by the node until it is acknowledged, and sent again at the next connection.",
    ),
    "legacy_status": (
        FrameType.GALLERY_STATUS,
        "What a legacy node says instead of a report; it is never acknowledged.",
    ),
}
FROM_SITE: Final[_Messages] = {
    "site_identity": (FrameType.IDENTITY, "The first frame of every connection."),
    "site_hello": (FrameType.PROTOCOL_HELLO, "Right behind the site's identity."),
    "command": (
        FrameType.TASK_COMMAND,
        "Once per connection until the first applied report about it, always with the same operationId.",
    ),
    "report_ack": (
        FrameType.TASK_REPORT_ACK,
        "After the commit and never before; what could not be committed is not answered.",
    ),
    "legacy_download": (FrameType.DOWNLOAD_POST, "To a legacy node only."),
    "legacy_delete": (FrameType.DELETE_GALLERY, "To a legacy node only."),
}


def node_asyncapi() -> Schema:
    """The AsyncAPI document, seen from the site: it receives what is in `node` and sends what is in `site`."""
    unasked = [name for name in FROM_SITE if name != "report_ack"]
    report_id = asyncapi.correlation_id("reportId", "The node's own id of a report, the same each time it is sent.")
    return asyncapi.document(
        {"title": "Orbit storage node protocol", "version": "2.0.0", "description": _description()},
        channels={
            "node": _channel("What a storage node sends.", FROM_NODE),
            "site": _channel("What the site sends.", FROM_SITE),
        },
        operations={
            **{f"receive_{name}": _receive(name) for name in FROM_NODE},
            **{f"send_{name}": {"action": "send", **asyncapi.on("site", name)} for name in unasked},
        },
        credential="A credential with `nodes:connect`: over WebSocket in the handshake, over TCP as the token of the "
        "identity.",
        messages={name: _message(name, *message) for name, message in (FROM_NODE | FROM_SITE).items()},
        schemas={**_values(), **_from_node(), **_from_site()},
        correlationIds={"report_id": report_id},
    )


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
    printable = "^[^\\u0000-\\u001f\\u007f-\\u009f]*$"
    node_name = "Printable, no blank at either end. A newer connection of a name replaces the older one."
    return {
        "gid": integer(limits.GID_MIN, limits.GID_MAX),
        "operation_id": {"type": "string", "pattern": "^[0-9a-f]{32}$"},
        "report_id": text(
            1, limits.REPORT_ID_LENGTH_MAX, pattern=printable, description="Printable; unique among the node's reports."
        ),
        "status": integer(min(NodeStatus).value, max(NodeStatus).value, description=_STATUSES),
        "node_name": text(1, limits.STORAGE_NODE_NAME_LENGTH_MAX, description=node_name),
    }


def _from_node() -> dict[str, Schema]:
    token = {
        "type": ["string", "null"],
        "maxLength": codec.TOKEN_LENGTH_MAX,
        "description": "May be left out or empty over WebSocket, where the Bearer header says it.",
    }
    features = {
        "type": "array",
        "items": STRING,
        "maxItems": codec.FEATURES_MAX,
        "description": f"`{codec.RELIABLE_TASK_FEATURE}` among them, for version 2.",
    }
    revision = integer(1, limits.REVISION_MAX, description="Higher in each newer report about a gid.")
    operation_ids = {
        "type": ["object", "null"],
        "maxProperties": limits.REPORT_TASKS_MAX,
        "propertyNames": {"pattern": "^[1-9][0-9]{0,18}$"},
        "additionalProperties": {"type": "string", "maxLength": codec.OPERATION_ID_LENGTH_MAX},
        "description": "By gid in decimal: the operationId of the command that the entry is about.",
    }
    entry = {
        "status": {"oneOf": [ref("status"), {"type": "null"}]},
        "progress": {"type": ["integer", "null"], "minimum": 0, "maximum": 100, "description": "Percent."},
        "deleted": {"type": ["boolean", "null"], "description": "True: the files do not exist any more."},
        "error": {"type": ["string", "null"], "description": "Why a delete failed; the beginning is kept."},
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
    result = {"enum": AckResult.values, "description": "APPLIED: something changed."}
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
    description += " Over TCP (`ORBIT_NODE_ADDR`) the same frames without an address."
    return asyncapi.channel(CHANNEL_ADDRESS, description, messages, open_object({"Authorization": STRING}))


def _receive(name: str) -> Schema:
    operation = {"action": "receive", **asyncapi.on("node", name), "security": asyncapi.SECURITY}
    return {**operation, "reply": asyncapi.on("site", "report_ack")} if name == "report" else operation


def _message(name: str, frame_type: FrameType, summary: str) -> Schema:
    described: Schema = {
        "name": name,
        "title": f"frame type {frame_type.value}",
        "summary": summary,
        "headers": _closed(type={"const": frame_type.value}, length=integer(0, limits.FRAME_BYTES_MAX)),
        "payload": ref(name),
    }
    if name in ("report", "report_ack"):
        described["correlationId"] = {"$ref": "#/components/correlationIds/report_id"}
    return described
