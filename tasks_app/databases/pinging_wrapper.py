"""Replaces a lost connection to a database server, and pings an idle one before its next use."""

import time

from tasks_app.databases.pooled_wrapper import PooledWrapper

IDLE_SECONDS_BEFORE_PING = 3.0


class PingingWrapper(PooledWrapper):
    _used_at = 0.0

    def get_autocommit(self) -> bool:
        """Answered without the server, so that a request that needs no database does not wait during an outage."""
        if self.connection is None:
            self.ensure_connection()
        return bool(self.autocommit)

    def ensure_connection(self) -> None:
        now = time.monotonic()
        if (
            self.connection is not None
            and not self.in_atomic_block
            and (self.is_lost or (now - self._used_at > IDLE_SECONDS_BEFORE_PING and not self.is_usable()))
        ):
            self.close()
        self._used_at = now
        super().ensure_connection()
