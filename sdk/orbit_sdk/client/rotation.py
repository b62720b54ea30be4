"""Switches a client to the new token in its credentials file when Orbit refuses the old one."""

import time
from dataclasses import dataclass, field, replace

from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.wire import Request
from orbit_sdk.errors import RateLimited, Unauthenticated

# After repeated failures from one address, Orbit refuses an invalid token with RATE_LIMITED.
# That error can therefore also mean that the token was rotated.
TOKEN_REFUSALS = (Unauthenticated, RateLimited)


@dataclass(frozen=True)
class OutgoingRequest:
    request: Request
    token: str = field(repr=False)
    at: float  # by `time.monotonic()`


class TokenRotation:
    """The token of one client's requests.

    There is no lock, which a forked child could inherit while it is held. If two threads read the file at different
    times and the older token is stored last, the next refusal corrects that.
    """

    def __init__(self, token: str) -> None:
        self._first = self._current = token

    def begin(self, request: Request) -> OutgoingRequest:
        """Return the request with the current token, and note when it is sent.

        Until a rotation the request carries no token, so that a custom transport can choose its own.
        """
        token = self._current
        if token != self._first:
            request = replace(request, token=token)
        return OutgoingRequest(request, token, time.monotonic())

    def retry(self, refused: OutgoingRequest, fresh: Credentials) -> Request | None:
        """Return the request with the token of `fresh`, or None if that is not new."""
        if fresh.path is None:  # They do not come from a file, so they cannot have a new token.
            return None
        # This compares with the refused token and not the current one: another thread may have switched already.
        if fresh.token == refused.token:
            return None
        self._current = fresh.token
        request = _after_waiting(refused.request, time.monotonic() - refused.at)
        return replace(request, token=fresh.token)


def _after_waiting(request: Request, seconds: float) -> Request:
    """The request with what is left of its wait, because a token can be refused in the middle of a long poll."""
    if not request.wait_seconds:
        return request
    left = max(0.0, request.wait_seconds - seconds)
    query = tuple((name, str(int(left * 1000)) if name == "wait_ms" else value) for name, value in request.query)
    return replace(request, query=query, wait_seconds=left)
