"""Encodes and decodes the frames that Orbit exchanges with storage nodes.

A frame is `[type 1 byte][length 4 bytes, big endian][JSON, UTF-8]`. An unknown type or an excessive length is rejected
before any memory is used for the body.
"""

import struct
from collections.abc import Mapping
from enum import IntEnum
from typing import NamedTuple

from lifecycle_app.limits import FRAME_BYTES_MAX, FRAME_HEADER_BYTES

_HEADER = struct.Struct(">BI")


class FrameType(IntEnum):
    """Types 0 to 9 predate version 2 and are frozen: no field may be added."""

    IDENTITY = 0
    DOWNLOAD_POST = 1
    DELETE_GALLERY = 2
    GALLERY_STATUS = 3
    LEGACY_4 = 4
    LEGACY_5 = 5
    LEGACY_6 = 6
    LEGACY_7 = 7
    LEGACY_8 = 8
    LEGACY_9 = 9
    PROTOCOL_HELLO = 10
    TASK_COMMAND = 11
    TASK_REPORT = 12
    TASK_REPORT_ACK = 13


class FrameRefused(Exception):
    """A fatal error in the stream. The message mentions only rules, types and lengths, never received data."""


class FrameTooLarge(FrameRefused):
    """A frame declares a length over its limit. The session then closes with the reason OVERSIZE."""


class Frame(NamedTuple):
    type: FrameType
    body: bytes


LENGTHS_MAX: Mapping[FrameType, int] = dict.fromkeys(FrameType, FRAME_BYTES_MAX)


def encode_frame(frame_type: FrameType, body: bytes) -> bytes:
    if len(body) > FRAME_BYTES_MAX:
        raise ValueError(f"a frame of type {int(frame_type)} is limited to {FRAME_BYTES_MAX} bytes; got {len(body)}")
    return _HEADER.pack(frame_type, len(body)) + body


def read_header(data: bytes | bytearray, at: int, lengths_max: Mapping[FrameType, int]) -> tuple[FrameType, int]:
    code, length = _HEADER.unpack_from(data, at)
    if code > max(FrameType):
        raise FrameRefused(f"frame type {code} is unknown")
    frame_type = FrameType(code)
    limit = lengths_max.get(frame_type)
    if limit is None:
        raise FrameRefused(f"frame type {code} is not accepted at this point")
    if length > limit:
        raise FrameTooLarge(f"frame type {code} declares {length} bytes; the limit is {limit}")
    return frame_type, length


class FrameDecoder:
    def __init__(self) -> None:
        self._buffer = bytearray()
        self._at = 0

    @property
    def buffered(self) -> int:
        return len(self._buffer) - self._at

    def feed(self, data: bytes) -> None:
        self._buffer += data

    def next_frame(self, lengths_max: Mapping[FrameType, int] = LENGTHS_MAX) -> Frame | None:
        """Returns the next frame, or None while it is incomplete. An invalid header raises FrameRefused at once."""
        if self.buffered < FRAME_HEADER_BYTES:
            return None
        frame_type, length = read_header(self._buffer, self._at, lengths_max)
        start = self._at + FRAME_HEADER_BYTES
        end = start + length
        if len(self._buffer) < end:
            return None
        body = bytes(self._buffer[start:end])
        self._at = end
        # Compact the buffer only when half of it is consumed, so that many small frames in one chunk cost linear time.
        if self._at * 2 >= len(self._buffer):
            del self._buffer[: self._at]
            self._at = 0
        return Frame(frame_type, body)


def check_whole(message: bytes) -> None:
    at = 0
    while at < len(message):
        if len(message) - at < FRAME_HEADER_BYTES:
            raise FrameRefused("a message ends inside a frame header")
        _, length = read_header(message, at, LENGTHS_MAX)
        at += FRAME_HEADER_BYTES + length
    if at != len(message) or not message:
        raise FrameRefused("a message must contain one or more complete frames")
