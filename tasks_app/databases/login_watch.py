"""Notices that the database keeps refusing this process's login, which only new settings can fix.

After one refusal, a thread tries new connections until one succeeds or `REFUSED_LOGIN_SECONDS_MAX` have passed.
"""

import threading
import time
from collections.abc import Callable
from contextlib import closing

from django.db import DEFAULT_DB_ALIAS, Error, connections
from django.db.utils import ConnectionHandler

from tasks_app.contract.driver_errors import REFUSED_LOGIN_SECONDS_MAX, refuses_login
from tasks_app.databases.pool import POOL_SETTING
from tasks_app.databases.pooled_wrapper import login_refused
from tasks_app.observability.database_messages import safe_message

PAUSE_SECONDS = 2.0


def watch_login(report: Callable[[str], None]) -> None:
    """Calls `report` once, with the database's message, if the refusal lasts."""
    refused = threading.Event()
    login_refused.connect(lambda **_: refused.set(), weak=False)

    def watch() -> None:
        while refused.wait():
            refused.clear()
            if reason := lasting_refusal():
                report(reason)
                return

    threading.Thread(target=watch, name="orbit-login", daemon=True).start()


def lasting_refusal() -> str | None:
    """Keeps trying to log in, and returns the database's message if every try is refused, or else None."""
    ends_at = time.monotonic() + REFUSED_LOGIN_SECONDS_MAX
    while (reason := _refusal()) and time.monotonic() < ends_at:
        time.sleep(PAUSE_SECONDS)
    return reason


def _refusal() -> str | None:
    unpooled = {**connections[DEFAULT_DB_ALIAS].settings_dict, POOL_SETTING: None}
    try:
        with closing(ConnectionHandler({DEFAULT_DB_ALIAS: unpooled})[DEFAULT_DB_ALIAS]) as connection:
            connection.ensure_connection()
    except Error as error:
        return safe_message(error) if refuses_login(error) else None
    return None
