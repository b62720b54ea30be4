"""Error responses that the node sends before any view runs, in the API's JSON envelope."""

import json
import math
import secrets
from collections.abc import Iterable
from http import HTTPStatus

from orbit_project.serving.http.messages import Response
from tasks_app import errors
from tasks_app.errors import InvalidArgument, OrbitError

# WebSocket close codes.
_CLOSE_INVALID, _CLOSE_UNAUTHENTICATED, _CLOSE_NOT_FOUND = 4400, 4401, 4404
_CLOSE_FULL, _CLOSE_RESTARTING, _CLOSE_TRY_LATER = 4429, 1012, 1013


class Refusal(Response):
    """In an error's details, the field `""` stands for the request as a whole."""

    def __init__(
        self, status: int, error: OrbitError, *, headers: Iterable[tuple[str, str]] = (), close: bool = True
    ) -> None:
        self.code = error.code
        self.request_id = secrets.token_hex(16)
        body = json.dumps({"request_id": self.request_id, "error": error.as_json()}, separators=(",", ":")).encode()
        headers = [
            ("Content-Type", "application/json"),
            ("Content-Length", str(len(body))),
            ("X-Request-Id", self.request_id),
            ("Cache-Control", "no-store"),
            *headers,
        ]
        if error.retry_after_ms is not None:
            headers.append(("Retry-After", str(math.ceil(error.retry_after_ms / 1000))))
        if close:
            headers.append(("Connection", "close"))
        super().__init__(status, HTTPStatus(status).phrase, headers, body, close=close)

    def encode(self) -> bytes:
        """The whole response, for a connection that has no complete request to answer."""
        return self.encode_head(self.headers) + self.body


def bad_request(reason: str) -> Refusal:
    return Refusal(400, InvalidArgument(reason))


def body_too_large(bytes_max: int) -> Refusal:
    details = [{"field": "", "reason": "the body exceeds the size limit", "bytes_max": bytes_max}]
    return Refusal(413, errors.PayloadTooLarge(f"the body is larger than {bytes_max} bytes", details=details))


def too_slow(seconds: int) -> Refusal:
    details = [{"field": "", "reason": "the request did not arrive in time", "seconds_max": seconds}]
    return Refusal(408, InvalidArgument(f"the request did not arrive within {seconds} s", details=details))


def unavailable(reason: str, *, close: bool = True) -> Refusal:
    return Refusal(503, errors.Unavailable(reason), close=close)


def draining() -> Refusal:
    return unavailable("the node is shutting down; retry the same request on another node")


def not_found(*, close: bool = False) -> Refusal:
    return Refusal(404, errors.NotFound("no such path on this node"), close=close)


def upgrade_required() -> Refusal:
    error = InvalidArgument("this path requires a WebSocket upgrade")
    return Refusal(426, error, headers=[("Upgrade", "websocket"), ("Connection", "Upgrade")], close=False)


def of_handshake(close_code: int | None, reason: str | None) -> Refusal:
    """Returns the HTTP response for a WebSocket handshake that was refused with this close code."""
    if close_code == _CLOSE_INVALID:
        return bad_request(reason or "the handshake is not valid")
    if close_code == _CLOSE_UNAUTHENTICATED:
        return Refusal(401, errors.Unauthenticated(), headers=[("WWW-Authenticate", 'Bearer error="invalid_token"')])
    if close_code == _CLOSE_NOT_FOUND:
        return not_found(close=True)
    if close_code in (_CLOSE_FULL, _CLOSE_RESTARTING, _CLOSE_TRY_LATER):
        return unavailable(reason or "the node is not accepting connections")
    return Refusal(403, errors.PermissionDenied(reason))
