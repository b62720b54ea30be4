"""Receives and sends the PostgreSQL notifications with which servers announce new events, in one thread.

A server may poll less only while notifications reach it, and every live server sends them. A *probe* tests both: if
every live server has a listener, it sends itself an *echo*, whose arrival renews the pace's trust.
"""

import asyncio
import contextlib
import selectors
import socket
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from django.db import connections

from orbit_project.config.configuration import EMBEDDED_DATABASE_CONNECTIONS, Configuration
from tasks_app.contract.notifications import Subscription
from tasks_app.databases.backend import Channel, backend_of
from tasks_app.databases.pool import LISTENER_KEY, borrow_for
from tasks_app.databases.transactions import DATABASE
from tasks_app.domain.limits.count_parts import NODE_SILENCE_SECONDS_MAX
from tasks_app.observability import telemetry
from tasks_app.runtime.first_start import first_start
from tasks_app.runtime.hints import announcer
from workers_app.poll_pace import PollPace

PROBE_SECONDS: Final = 3.0
TRUST_SECONDS: Final = PROBE_SECONDS + 1  # until the next echo, which may be a little late
RECONNECT_SECONDS: Final = 2.0
STOP_SECONDS: Final = 0.2
_ECHO: Final = "echo"


def should_listen(configuration: Configuration) -> bool:
    """The listener occupies a database connection, which a small pool cannot spare."""
    limit = configuration.database_connections
    has_room = limit is None or limit >= EMBEDDED_DATABASE_CONNECTIONS
    return configuration.database_notify and has_room and backend_of(connections[DATABASE]).channel is not None


class Listener:
    """The node's part that runs the thread. Its notifications carry `incarnation`, the id of this process, so that it
    can ignore its own.
    """

    name = "listener"
    is_drained = True  # A drain never waits for this part.
    attempts_running = 0

    def __init__(self, incarnation: str, pace: PollPace) -> None:
        self._incarnation = incarnation
        self._pace = pace
        self._is_alone = False  # whether this is the only live server
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="orbit-listener", daemon=True)
        self._cleanup = contextlib.ExitStack()

    async def start(self) -> None:
        self._loop = asyncio.get_running_loop()
        # Any thread writes a byte to `_requester` to make the listener's thread send a notification.
        self._requests, self._requester = map(self._cleanup.enter_context, socket.socketpair())
        self._requester.setblocking(False)
        self._cleanup.enter_context(announcer.sending_with(self._announce))
        self._thread.start()

    def begin_drain(self) -> None:
        """Does nothing, because attempts still finish during a drain, and their events must be announced."""

    async def stop(self) -> None:
        self._stopping.set()
        self._request_notification()
        await asyncio.to_thread(self._thread.join, STOP_SECONDS)
        self._cleanup.close()

    def _announce(self) -> None:
        """Tells the other servers, if there are any, that this one has committed events. Any thread may call it."""
        if not self._is_alone:
            self._request_notification()
        self._in_loop(self._pace.note_own_notification)  # The next events that a poll finds may be ours.

    def _request_notification(self) -> None:
        with contextlib.suppress(OSError):  # The socket is full of earlier requests, or the server has stopped.
            self._requester.send(b".")

    def _in_loop(self, action: Callable[[], None]) -> None:
        if not self._stopping.is_set():
            self._loop.call_soon_threadsafe(action)

    def _run(self) -> None:
        borrow_for(LISTENER_KEY)
        channel = backend_of(connections[DATABASE]).channel
        while channel is not None and not self._stopping.is_set():
            if first_start.holds_work():  # The database is not migrated yet.
                self._stopping.wait(RECONNECT_SECONDS)
                continue
            try:
                with channel.listening(self._incarnation) as subscription:
                    if subscription is None:  # A connection pooler is in between, so the server keeps polling.
                        return
                    self._serve(channel, subscription)
            except Exception as error:  # The server polls until a new connection works.
                if not self._stopping.is_set():
                    telemetry.database_failed(self.name, error)
            self._in_loop(partial(self._pace.trust_for, 0))
            self._stopping.wait(RECONNECT_SECONDS)

    def _serve(self, channel: Channel, subscription: Subscription) -> None:
        channel.notify(self._incarnation)  # Another server that has been alone learns that it must notify this one.
        probe_at = 0.0
        with selectors.DefaultSelector() as selector:
            selector.register(subscription.fileno(), selectors.EVENT_READ)
            requests = selector.register(self._requests, selectors.EVENT_READ)
            while not self._stopping.is_set():
                readable = [key for key, _events in selector.select(probe_at - time.monotonic())]
                if requests in readable:
                    self._requests.recv(4096)  # One notification answers all requests so far.
                    channel.notify(self._incarnation)
                if time.monotonic() >= probe_at:
                    probe_at = time.monotonic() + PROBE_SECONDS
                    self._probe(channel)
                self._deliver(set(subscription.receive()))

    def _probe(self, channel: Channel) -> None:
        listener_count = channel.echo_if_all_listen(_ECHO, silence_seconds=NODE_SILENCE_SECONDS_MAX)
        self._is_alone = listener_count == 1
        if not listener_count:  # Some live server has no listener, so no echo was sent.
            self._in_loop(partial(self._pace.trust_for, 0))

    def _deliver(self, payloads: set[str]) -> None:
        from_other_processes = payloads - {_ECHO, self._incarnation}
        if from_other_processes:
            self._is_alone = False
            self._in_loop(self._pace.note_notification)
        if _ECHO in payloads:
            self._in_loop(partial(self._pace.trust_for, TRUST_SECONDS))
