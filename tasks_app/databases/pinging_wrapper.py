"""Replaces a lost connection to a database server, and pings an idle one before its next use.

Pinging before every use would cost a round trip, and never pinging would fail the first caller after an idle timeout.
"""

import time

from tasks_app.databases.pooled_wrapper import PooledWrapper

IDLE_SECONDS_BEFORE_PING = 3.0


class PingingWrapper(PooledWrapper):
    _used_at = 0.0

    def get_autocommit(self) -> bool:
        """Returns the mode without a ping, so that a request that needs no database does not wait during an outage."""
        if self.connection is None:
            self.ensure_connection()
        return bool(self.autocommit)

    def ensure_connection(self) -> None:
        now = time.monotonic()
        if self.connection is not None and not self.in_atomic_block:
            needs_ping = now - self._used_at > IDLE_SECONDS_BEFORE_PING
            if self.is_lost or (needs_ping and not self.is_usable()):
                self.close()
        self._used_at = now
        super().ensure_connection()
