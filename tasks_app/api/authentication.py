"""Turns `Authorization: Bearer <token>` into a principal, or into 401 or 429.

Only failures are counted, so a valid credential is never blocked. Tokens have 256 random bits and cannot be guessed, so
the limit only has to keep the log short and alert a misconfigured client. A count in each server's memory is enough.
"""

import functools
import re
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from django.conf import settings
from django.http import HttpRequest

from tasks_app.api.requests.context import header_once
from tasks_app.domain.tenants import credentials
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import RateLimited, Unauthenticated

ADDRESSES_MAX: Final = 10_000
_BEARER: Final = re.compile(r"bearer +([A-Za-z0-9\-._~+/]{1,512}=*)", re.ASCII | re.IGNORECASE)
_CACHE_SECONDS: Final = 10.0
_CACHE_SIZE_MAX: Final = 10_000
_cache: dict[bytes, tuple[Principal, float]] = {}  # token digest -> (principal, expiry time)


def authenticate(request: HttpRequest) -> Principal:
    token = _token(request)
    try:
        if token is None:
            raise Unauthenticated()  # raised inside the `try`, so that a missing token counts as a failure too
        principal = credentials.authenticate(token)
    except Unauthenticated:
        blocked_ms = failures().count(request.META.get("REMOTE_ADDR", ""))
        if blocked_ms is not None:
            raise RateLimited(retry_after_ms=blocked_ms) from None
        raise
    if len(_cache) >= _CACHE_SIZE_MAX:
        _cache.clear()
    _cache[credentials.token_digest(token)] = principal, time.monotonic() + _CACHE_SECONDS
    return principal


def cached_principal(request: HttpRequest) -> Principal | None:
    """Returns the token's principal if it was authenticated in the last few seconds, and otherwise None.

    The credential may have been revoked since, so the caller's transaction must read it again.
    """
    principal, until = _cache.get(credentials.token_digest(_token(request) or ""), (None, 0.0))
    return principal if time.monotonic() < until else None


def _token(request: HttpRequest) -> str | None:
    match = _BEARER.fullmatch(header_once(request, "authorization") or "")
    return None if match is None else match[1]


class AuthFailures:
    """A token bucket that allows each address `per_minute` failures. Evicts the least recently seen address."""

    def __init__(self, *, per_minute: int, clock: Callable[[], float]) -> None:
        self._per_minute = per_minute
        self._clock = clock
        self._lock = threading.Lock()
        self._buckets: OrderedDict[str, tuple[float, float]] = OrderedDict()  # address: (failures left, when)

    def count(self, address: str) -> int | None:
        """Counts one failure, and returns the milliseconds to wait if the address is over its limit."""
        now, per_second = self._clock(), self._per_minute / 60
        with self._lock:
            left, counted_at = self._buckets.pop(address, (self._per_minute, now))
            left = min(self._per_minute, left + (now - counted_at) * per_second)
            is_within_limit = left >= 1
            if is_within_limit:
                left -= 1
            self._buckets[address] = (left, now)
            if len(self._buckets) > ADDRESSES_MAX:
                self._buckets.popitem(last=False)
        if is_within_limit:
            return None
        return int((1 - left) / per_second * 1000) + 1


@functools.cache
def failures() -> AuthFailures:
    return AuthFailures(per_minute=settings.ORBIT.auth_failures_per_minute, clock=time.monotonic)
