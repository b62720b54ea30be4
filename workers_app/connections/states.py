"""The states of a worker connection.

A drain stops the offers and lets the running attempts finish. There are three kinds:

    Initiator  Attempts released   The server sends          Who closes, and when
    ---------  ------------------  ------------------------  ----------------------------------------------------
    worker     all unstarted       `draining`, `drained`     the connection, when it holds no attempts (NORMAL)
    shutdown   those not yet sent  `drain`                   the worker, or the node later in its shutdown
    operator   all unstarted       `drain`, then `revoke`    the connection, when it holds no attempts
                                   for each that was sent    (NODE_RESTARTS, unless the worker has drained too)

The worker and the server can each request a drain, both at the same time, so each side's drain has its own state. No
state ever moves backwards.
"""

from enum import Enum, auto


class State(Enum):
    """The socket. The server closes it (OPEN, CLOSING, CLOSED), or it disconnects first (OPEN, LOST)."""

    OPEN = auto()
    CLOSING = auto()  # The server has decided to close. Pending answers are still sent.
    LOST = auto()  # The socket disconnected before the server decided to close.
    CLOSED = auto()  # The server has decided to close, and the socket has disconnected.


class WorkerDrain(Enum):
    """A drain that the worker requests."""

    NONE = auto()
    REQUESTED = auto()  # The worker sent `drain`.
    ANSWERED = auto()  # The server answered. It sends `drained` when the connection holds no attempts.
    COMPLETE = auto()  # The server is sending `drained` and then closes.


class ServerDrain(Enum):
    """A drain that the server requests, because the node shuts down or an operator asked for it."""

    NONE = auto()
    REQUESTED = auto()  # The server sends `drain`. At shutdown, the node closes the connection later.
    CLOSE_WHEN_EMPTY = auto()  # An operator's drain: the connection closes when it holds no attempts.
