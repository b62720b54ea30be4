"""Closes Django's stale database connections around each task, as Django does around each web request.

Otherwise a thread keeps a connection that the database server has closed meanwhile, and its next task fails.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial


@contextmanager
def fresh_connections(*, in_coroutine: bool = False) -> Iterator[None]:
    """Does nothing in a program without Django, which is never imported here."""
    conf, db = sys.modules.get("django.conf"), sys.modules.get("django.db")
    if conf is None or db is None or not conf.settings.configured:
        yield
        return
    close = db.close_old_connections
    if in_coroutine:
        # No need to wait for it: all coroutines use the database in this one thread, in the order in which they ask.
        close = partial(sys.modules["asgiref.sync"].SyncToAsync.single_thread_executor.submit, close)
    close()
    try:
        yield
    finally:
        close()
