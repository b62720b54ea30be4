"""The migration lock on PostgreSQL: an advisory lock in the open transaction of a separate connection.

Unlike a session's lock, it is safe behind PgBouncer. Waiters poll, because a waiting statement would hold a snapshot,
which holds back vacuum and concurrent index builds.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Final

from django.db.backends.base.base import BaseDatabaseWrapper

from tasks_app.databases.migration_lock import lock_tries

KEY: Final = int.from_bytes(b"orbitmig")
POLL_SECONDS: Final = 0.2


@contextmanager
def migration_lock(connection: BaseDatabaseWrapper, waiting: Callable[[], None]) -> Iterator[None]:
    with closing(connection.copy()) as holder:
        holder.set_autocommit(False)
        with holder.cursor() as cursor:
            for _ in lock_tries(waiting):
                cursor.execute("SELECT pg_try_advisory_xact_lock(%s)", [KEY])
                if cursor.fetchone()[0]:
                    break
                holder.rollback()  # Behind a pooler, the process that migrates may need this server connection.
                time.sleep(POLL_SECONDS)
            # The holder idles in its transaction while the other connection migrates.
            cursor.execute("SET LOCAL idle_in_transaction_session_timeout = 0")
        yield
