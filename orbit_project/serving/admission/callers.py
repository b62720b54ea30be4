"""Finds out who has sent a request, before the request takes a thread.

An unknown token is looked up once, in the share of the client's address. So invalid tokens use no application's share,
and an application's first request does not wait behind another's flood. A cached token is looked up again periodically,
so that a revoked one is soon treated as anonymous.
"""

import asyncio
import contextlib
import time
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from hashlib import sha256

from orbit_project.serving import server_limits, telemetry
from orbit_project.serving.http.messages import Head
from tasks_app.observability.telemetry import TokenOwner
from tasks_app.runtime.threads import BoundedPool, PoolSaturated


class Callers:
    """Use it only from the event loop. `owner_of` runs in `pool`, and returns None for an invalid token."""

    def __init__(self, pool: BoundedPool, owner_of: Callable[[str], TokenOwner | None]) -> None:
        self._pool = pool
        self._owner_of = owner_of
        self._cache: OrderedDict[bytes, tuple[TokenOwner, float]] = OrderedDict()
        self._pending_lookups: dict[bytes, list[Callable[[TokenOwner | None], None]]] = {}

    def identify(self, head: Head, callback: Callable[[TokenOwner | None], None]) -> None:
        """Calls back now or after a lookup. Raises PoolSaturated if the address has too many lookups waiting."""
        address = head.caller.address
        scheme, _, token = (head.header("authorization") or "").partition(" ")
        if scheme.lower() != "bearer" or not token:
            callback(None)
            return
        digest = sha256(token.encode("latin-1")).digest()
        if digest in self._cache:
            self._cache.move_to_end(digest)
            owner, stale_at = self._cache[digest]
            if stale_at <= time.monotonic() and digest not in self._pending_lookups:
                # The lookup counts against no share, or the holder of a stolen token could block it by filling its own.
                with contextlib.suppress(PoolSaturated):
                    self._look_up(token, digest, key=None)
            callback(owner)
        else:
            if digest not in self._pending_lookups:
                self._look_up(token, digest, key=address)
            self._pending_lookups[digest].append(callback)

    def _look_up(self, token: str, digest: bytes, *, key: str | None) -> None:
        future = asyncio.wrap_future(self._pool.submit(partial(self._owner_of, token.strip()), key=key))
        self._pending_lookups[digest] = []
        future.add_done_callback(partial(self._on_lookup_done, digest))

    def _on_lookup_done(self, digest: bytes, future: asyncio.Future[TokenOwner | None]) -> None:
        owner, _ = self._cache.pop(digest, (None, 0))
        if (error := future.exception()) is None:
            owner = future.result()
        else:
            telemetry.caller_unknown(error)  # the request itself will get the database error
        if owner is not None:
            self._cache[digest] = owner, time.monotonic() + server_limits.CALLER_CACHE_SECONDS
            if len(self._cache) > server_limits.CALLERS_KNOWN_MAX:
                self._cache.popitem(last=False)
        for callback in self._pending_lookups.pop(digest):
            callback(owner)
