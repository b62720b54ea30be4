"""Gives each kind of request its own connections, so that long and bulky requests never hold up short ones.

A *long poll* asks the server to wait for a change. A *short poll* is the plain read that replaces it when too many are
open. A *bulky* request has a large body or acts on many tasks. Every other request is *short*.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace

lazy import httpx2

from orbit_sdk.contract.limits import KIB
from orbit_sdk.encoding.wire import Request

SHORT_REQUESTS_MAX = 100
BULKY_REQUESTS_MAX = 20
LONG_POLLS_MAX = 100
SHORT_POLLS_MAX = 4
IDLE_CONNECTIONS_MAX = 20  # in each pool
BULKY_BYTES = 64 * KIB
SHORT_POLL_SECONDS = 1.0
_BULK_ACTIONS = "/v1/tasks:"  # the prefix of paths such as /v1/tasks:cancel


class Pools[PoolT]:
    def __init__(self, create: Callable[..., PoolT]) -> None:
        self.all = [
            create(limits=httpx2.Limits(max_connections=size, max_keepalive_connections=IDLE_CONNECTIONS_MAX))
            for size in (SHORT_REQUESTS_MAX, BULKY_REQUESTS_MAX, LONG_POLLS_MAX, SHORT_POLLS_MAX)
        ]
        self._short, self._bulky, self._long_polls, self._short_polls = self.all
        self._free_long_polls = threading.Semaphore(LONG_POLLS_MAX)

    @contextmanager
    def route(self, request: Request) -> Iterator[tuple[PoolT, Request, float]]:
        """Yield the pool, the request to send through it, and the seconds to pause first.

        Long polls are limited, because they could otherwise use up the file descriptors. One beyond the limit becomes a
        pause and a plain read. If it waited for a connection instead, it would see nothing until another poll ended.
        """
        if not request.wait_seconds:
            is_bulky = request.path.startswith(_BULK_ACTIONS) or len(request.body or b"") > BULKY_BYTES
            yield self._bulky if is_bulky else self._short, request, 0.0
        elif self._free_long_polls.acquire(blocking=False):
            try:
                yield self._long_polls, request, 0.0
            finally:
                self._free_long_polls.release()
        else:
            query = tuple((name, "0" if name == "wait_ms" else value) for name, value in request.query)
            yield self._short_polls, replace(request, query=query), min(SHORT_POLL_SECONDS, request.wait_seconds)
