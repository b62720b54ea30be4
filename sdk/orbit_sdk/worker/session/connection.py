"""The worker's state for one connection."""

import enum
from dataclasses import dataclass

HEARTBEAT_SECONDS = 10.0
SILENCE_SECONDS_MAX = 20.0  # Shorter than a lease, so that a new connection can still renew the running attempts.
RETRY_SECONDS_MIN, RETRY_SECONDS_MAX = 0.2, 5.0
_DOUBLINGS_MAX = 32  # Without a cap, the backoff would overflow a float after 1,024 errors.


class ConnectionState(enum.Enum):
    """CLOSED ── hello sent ► CONNECTING ── welcome ► OPEN ── `drain` received ► NODE_DRAINING

    In NODE_DRAINING, the server is shutting down. Running attempts continue, and waiting offers are released.
    """

    CLOSED = "closed"
    CONNECTING = "connecting"
    OPEN = "open"
    NODE_DRAINING = "node_draining"


@dataclass(slots=True)
class Connection:
    state: ConnectionState = ConnectionState.CLOSED
    hello_sent_at: float = 0.0
    last_received_at: float = 0.0
    next_heartbeat_at: float = 0.0
    # How many tasks the worker last said that it can hold, including its reserve. It says so in `hello` and `resize`.
    # None after a failed `resize`, so that the worker sends another.
    announced_capacity: int | None = None
    announced_reserve: int = 0

    accepts_logs: bool = False
    is_server_too_old: bool = False  # Its refusal of `hello` suggests that it is an older release than this SDK needs.

    # True if the worker had already drained when it opened this connection, only to send late results. It must not send
    # the message `drain` again, or the server would close the connection.
    follows_drain: bool = False
    consecutive_errors: int = 0  # requests in a row that the server has answered with `error`
    retry_at: float = 0.0  # Until then, only renewals and heartbeats are sent.

    @classmethod
    def opened(cls, now: float, capacity: int) -> Connection:
        return cls(
            state=ConnectionState.CONNECTING,
            hello_sent_at=now,
            last_received_at=now,
            next_heartbeat_at=now + HEARTBEAT_SECONDS,
            announced_capacity=capacity,
        )

    @property
    def is_established(self) -> bool:
        return self.state in (ConnectionState.OPEN, ConnectionState.NODE_DRAINING)

    def is_silent(self, now: float) -> bool:
        return now - self.last_received_at > SILENCE_SECONDS_MAX

    def back_off(self, now: float) -> None:
        delay = min(RETRY_SECONDS_MAX, RETRY_SECONDS_MIN * 2.0 ** min(self.consecutive_errors, _DOUBLINGS_MAX))
        self.consecutive_errors += 1
        self.retry_at = now + delay
