"""Opens and reads WebSockets without a client library."""

import base64
import os

from websockets.frames import Close, Opcode

from tests.orbit_project.serving.conftest import RawConnection, TinyNode, head


def handshake(path: str, *lines: str) -> bytes:
    key = base64.b64encode(os.urandom(16)).decode()
    upgrade = ("Upgrade: websocket", "Connection: Upgrade", f"Sec-WebSocket-Key: {key}", "Sec-WebSocket-Version: 13")
    return head(f"GET {path}", *upgrade, *lines)


def opened(node: TinyNode, path: str, **options: int) -> RawConnection:
    connection = node.connect(handshake(path), **options)
    assert connection.read_reply().status == 101
    return connection


def read_close(connection: RawConnection) -> Close:
    """The close frame, past the pings that may have come before it."""
    while True:
        first, length = connection.read(2)
        payload = connection.read(length)
        if first == 0x80 | Opcode.CLOSE:
            return Close.parse(payload)
