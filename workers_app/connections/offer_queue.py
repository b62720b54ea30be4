"""Sends the offers of one connection in order, as fast as the worker reads them."""

from collections import deque
from collections.abc import Awaitable, Callable, Iterable

from tasks_app.domain.core.claims.claims import Offer
from workers_app.background import Background


class OfferQueue:
    """The offers that have not been sent. `on_stopped` is also called after an error.

    An offer that `must_wait` keeps back all those behind it, because a resuming worker relies on the order of IDs.
    """

    def __init__(
        self,
        *,
        send: Callable[[Offer], Awaitable[None]],
        must_wait: Callable[[Offer], bool],
        on_stopped: Callable[[], None],
    ) -> None:
        self._send = send
        self._must_wait = must_wait
        self._on_stopped = on_stopped
        self._offers: deque[Offer] = deque()
        self._is_sending = False
        # Sending yields only when the socket is blocked, so other code finds this set only while the worker is not
        # reading.
        self._current: Offer | None = None
        self._background = Background()

    def __len__(self) -> int:
        return len(self._offers)

    @property
    def is_sending(self) -> bool:
        return self._is_sending

    @property
    def has_ready_offer(self) -> bool:
        return bool(self._offers) and not self._must_wait(self._offers[0])

    @property
    def is_backed_up(self) -> bool:
        return self._current is not None and bool(self._offers)

    def extend(self, offers: Iterable[Offer]) -> None:
        self._offers.extend(offers)

    def clear(self) -> None:
        self._offers.clear()

    def start_sending(self) -> bool:
        if self._is_sending or not self.has_ready_offer:
            return False
        self._is_sending = True
        self._background.spawn(self._send_all())
        return True

    async def _send_all(self) -> None:
        try:
            while self.has_ready_offer:
                self._current = self._offers.popleft()
                await self._send(self._current)
        finally:
            self._is_sending, self._current = False, None
            self._on_stopped()
