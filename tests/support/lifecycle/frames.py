"""Builds, splits and parses frames of the node protocol."""

import json

from lifecycle_app.limits import GID_MAX
from lifecycle_app.node_protocol import messages
from lifecycle_app.node_protocol.messages import Command, Frame, FrameType
from lifecycle_app.states import AckResult, CommandAction, StorageProtocol

OPERATION_ID = "0" * 31 + "a"
V2, LEGACY = StorageProtocol.V2, StorageProtocol.LEGACY
GREETING = messages.build_greeting("site")
IDENTITY_BYTES = 5 + GREETING[4]
BUILT = {
    "site_identity": GREETING[:IDENTITY_BYTES],
    "site_hello": GREETING[IDENTITY_BYTES:],
    "command": messages.build_command(Command(CommandAction.DELETE, GID_MAX, "图库 1", OPERATION_ID), V2),
    "report_ack": messages.build_ack("r1", AckResult.DUPLICATE),
    "legacy_download": messages.build_command(Command(CommandAction.DOWNLOAD, 5, "n", OPERATION_ID), LEGACY),
    "legacy_delete": messages.build_command(Command(CommandAction.DELETE, 5, "n", OPERATION_ID), LEGACY),
}


def opened(frame: bytes) -> tuple[int, dict]:
    assert int.from_bytes(frame[1:5], "big") == len(frame) - 5
    return frame[0], json.loads(frame[5:])


def parsed(frame_type: FrameType, body: object):
    return messages.parse(Frame(frame_type, body if isinstance(body, bytes) else json.dumps(body).encode()))


def report(**members) -> Frame:
    body = {"reportId": "r1", "revision": 1, "galleryTasks": [], "operationIds": {}} | members
    return Frame(FrameType.TASK_REPORT, json.dumps({k: v for k, v in body.items() if v is not ...}).encode())


def cut(data: bytes, places: list[int]) -> list[bytes]:
    bounds = [0, *sorted(place % (len(data) + 1) for place in places), len(data)]
    return [data[start:end] for start, end in zip(bounds, bounds[1:], strict=False)]
