"""Defines the close codes of worker connections, and the error that closes one."""

from enum import IntEnum
from typing import Final, NamedTuple


class CloseCode(IntEnum):
    NORMAL = 1000  # after `drained`
    TOO_LARGE = 1009
    NODE_RESTARTS = 1012  # the worker should reconnect, as after a shutdown or an operator's drain
    PROTOCOL = 4400
    CREDENTIAL = 4401  # revoked or expired
    FORBIDDEN = 4403  # a queue is unknown, in another namespace or out of scope, or `workers:consume` is missing
    SILENT = 4408  # no hello, or silent for too long
    TAKEN_OVER = 4409  # another connection has resumed the session
    NODE_FULL = 4429  # too many connections; the worker should try another server


# The `code` of the `error` message sent before a close.
ERROR_CODES: Final[dict[CloseCode, str]] = {
    CloseCode.TOO_LARGE: "PAYLOAD_TOO_LARGE",
    CloseCode.NODE_RESTARTS: "NODE_RESTARTS",
    CloseCode.PROTOCOL: "INVALID_ARGUMENT",
    CloseCode.CREDENTIAL: "UNAUTHENTICATED",
    CloseCode.FORBIDDEN: "PERMISSION_DENIED",
    CloseCode.SILENT: "TIMED_OUT",
    CloseCode.TAKEN_OVER: "SESSION_TAKEN_OVER",
    CloseCode.NODE_FULL: "NODE_FULL",
}

# By the error code with which opening a session has failed.
CLOSE_CODES: Final[dict[str, CloseCode]] = {
    "INVALID_ARGUMENT": CloseCode.PROTOCOL,
    "UNAUTHENTICATED": CloseCode.CREDENTIAL,
    "PERMISSION_DENIED": CloseCode.FORBIDDEN,
    "NOT_FOUND": CloseCode.FORBIDDEN,
}


# The socket's own codes, beside those of the protocol. DROPPED is never sent: it stands for a close without a frame.
DROPPED, INTERNAL_ERROR = 1006, 1011


class Closure(NamedTuple):
    code: int
    reason: str


class ProtocolError(Exception):
    def __init__(self, message: str, *, seq: int | None = None) -> None:
        super().__init__(message)
        self.message = message
        self.seq = seq
