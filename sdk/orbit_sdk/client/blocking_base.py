"""The blocking client's I/O. `AsyncOrbitClient` has an async twin of each method here."""

import time
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from typing import Self, TypeVar

from orbit_sdk.client import subscriptions
from orbit_sdk.client.answers import Page
from orbit_sdk.client.base import TOKEN_REFUSALS, BaseClient
from orbit_sdk.client.discovered import Nodes
from orbit_sdk.client.driven import drive
from orbit_sdk.client.repeating import Script, until_answered
from orbit_sdk.client.restarts import RestartRetries
from orbit_sdk.client.subscriptions import Pushed, Subscription
from orbit_sdk.client.transport import HttpTransport, Transport
from orbit_sdk.encoding.wire import Call, Request
from orbit_sdk.errors import OrbitError

T = TypeVar("T")


class BlockingBase(BaseClient[Transport]):
    _http_transport = HttpTransport

    def _transport_to(self, nodes: Nodes) -> Transport:
        return nodes.transport()

    def close(self) -> None:
        """Close the client's connections."""
        self._times_closed += 1  # Each `_close_detector()` sees this, so that pending retries stop.
        self._transport.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def call(self, call: Call[T]) -> T:
        """Send one prepared call and verify the response.

        If a server's restart interrupts the call, and sending it twice does no harm, it is retried.
        """
        retries = RestartRetries(call, self.credentials.url, self.timeout, self._close_detector())
        while True:
            try:
                value = self._send_with_current_token(call)
            except OrbitError as error:
                # `delay_after` raises `error` if it is final.
                time.sleep(retries.delay_after(error))
                if retries.was_closed():
                    raise
            else:
                retries.record_answer()
                return value

    def _send_with_current_token(self, call: Call[T]) -> T:
        outgoing = self._rotation.begin(call.request)
        try:
            return self._send(call, outgoing.request)
        except TOKEN_REFUSALS:
            retry = self._with_new_token(outgoing)
            if retry is None:
                raise
        return self._send(call, retry)

    def _send(self, call: Call[T], request: Request) -> T:
        response = self._transport.send(request, timeout=min(self.timeout, call.seconds_max))
        return call.read(response, self._numbers)

    def _drive(self, script: Script[T]) -> T:
        return drive(script, lambda step: self.call(step) if isinstance(step, Call) else time.sleep(step))

    def _drive_then(self, script: Script[None], method: Callable[[], T]) -> T:
        """Run the script, and then call `method`. The async twin lets shared code do that without `await`."""
        self._drive(script)
        return method()

    def _items(self, call: Call[Page[T]] | None) -> Iterator[T]:
        while call is not None:
            page = self.call(call)
            yield from page.items
            call = page.next_call

    def _items_through_outages(self, call: Call[Page[T]] | None) -> Iterator[T]:
        """Like `_items`, but repeat a request during an outage. This is how the feed of events is polled."""
        was_closed = self._close_detector()
        while call is not None:
            page = self._drive(until_answered(call, was_closed))
            yield from page.items
            call = page.next_call

    def _from_now(self, items_after: Callable[[str], Iterator[T]], *, with_operations: bool = False) -> Iterator[T]:
        """Return the feed's items from this moment on. `items_after` reads them after a cursor or a time."""
        page = self._drive(subscriptions.read_now(self._close_detector()))
        # The status change of an operation intent gets its place in the feed only when it is first read. So an old one
        # can come after the current cursor, and only a time skips it.
        return items_after(subscriptions.time_before(page, 0) if with_operations else page.next_cursor)

    def _pushed_items(self, subscription: Subscription) -> Iterator[Pushed]:
        """Yield what the server pushes over a WebSocket, and reconnect when the connection ends."""
        while True:
            try:
                # Unlike the WebSocket handshake, this request finds a running server and picks up a rotated token.
                self.call(subscription.probe())
                with closing(self._frames(subscription)) as frames:
                    for frame in frames:
                        item = subscription.take(frame)
                        if item:
                            yield item
            except OrbitError as error:
                time.sleep(subscription.delay_after(error))

    def _frames(self, subscription: Subscription) -> Generator[str | bytes]:
        return subscriptions.frames(self._socket_credentials(), subscription, self.timeout)
