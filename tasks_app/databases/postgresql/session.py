"""The settings that each PostgreSQL transaction sets for itself. None of them needs a privilege.

Behind PgBouncer, consecutive transactions use different sessions, which the project's own queries use too. Orbit can
therefore neither rely on a session's settings nor change them.
"""

import re
from functools import cache
from typing import Final

from tasks_app.databases.postgresql.statistics import PLANNER_SETTINGS
from tasks_app.databases.time_limits import NEXT_STATEMENT_SECONDS, RESPONSE_TIMEOUT_SECONDS

SCHEMA: Final = "orbit"
BEGIN: Final = "BEGIN ISOLATION LEVEL READ COMMITTED"
STANDALONE: Final = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED"

_FIRST_WITH_TRANSACTION_TIMEOUT: Final = 170_000
# Every other level flushes the commit, and the operator chose it for their standbys.
_DURABLE_COMMIT: Final = "COALESCE(NULLIF(current_setting('synchronous_commit'), 'off'), 'on')"


@cache
def local_settings(*, role: str | None, lock_seconds: int, response_seconds: float, server_version: int) -> str:
    """A statement that applies the settings until the transaction ends. It contains no `%`."""
    is_long = response_seconds > RESPONSE_TIMEOUT_SECONDS
    client_silence = "0" if is_long else f"{NEXT_STATEMENT_SECONDS}s"
    values = {
        "search_path": SCHEMA,  # With `public`, Django would find the project's `django_migrations`.
        "timezone": "UTC",
        "jit": "off",
        "client_min_messages": "warning",  # Only a warning tells that a commit was not replicated.
        "lock_timeout": f"{lock_seconds}s",
        # The server does not notice that its client has left until the statement ends.
        "statement_timeout": "0" if is_long else f"{RESPONSE_TIMEOUT_SECONDS - 1}s",
        "idle_in_transaction_session_timeout": client_silence,
        "tcp_user_timeout": client_silence,  # No other timeout interrupts a server that is blocked sending rows.
        **PLANNER_SETTINGS,
    }
    if server_version >= _FIRST_WITH_TRANSACTION_TIMEOUT:
        values["transaction_timeout"] = "0"
    if role:
        values["role"] = role
    expressions = {name: _literal(value) for name, value in values.items()} | {"synchronous_commit": _DURABLE_COMMIT}
    return "SELECT " + ", ".join(f"set_config('{name}', {value}, true)" for name, value in expressions.items())


def without_preamble(packet: str) -> str:
    """The packet's own statements."""
    return packet.split("; ", 2)[-1] if packet.startswith((BEGIN, STANDALONE)) else packet


def _literal(text: str) -> str:
    escaped = re.sub(r"['\\%;]", lambda found: f"\\x{ord(found[0]):02x}", text)
    return f"E'{escaped}'"
