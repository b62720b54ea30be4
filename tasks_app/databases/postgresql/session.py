"""The settings that Orbit's statements need on PostgreSQL. None of them needs a privilege.

Behind PgBouncer, consecutive transactions use different sessions, which the project's own queries use too, so each
transaction sets them for itself. A direct connection owns its session and sets them once.

A preamble has two statements: `BEGIN` or `STANDALONE`, and the result of `local_settings`.
"""

import re
from functools import cache
from typing import Final, NamedTuple

from django.db.backends.base.base import BaseDatabaseWrapper

from tasks_app.databases.time_limits import NEXT_STATEMENT_SECONDS, RESPONSE_TIMEOUT_SECONDS, ROW_LOCK_SECONDS

SCHEMA: Final = "orbit"
BEGIN: Final = "BEGIN ISOLATION LEVEL READ COMMITTED"
STANDALONE: Final = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED"

# Each of these returns a row if its name is true. Pgpool-II routes the first as a read. It routes any packet of two
# statements as a write, which is why the second repeats its statement.
READS_FROM_STANDBY: Final = "SELECT 1 WHERE current_setting('in_hot_standby', true) = 'on'"
WRITES_TO_PRIMARY: Final = "SELECT 1 WHERE NOT pg_is_in_recovery(); SELECT 1 WHERE NOT pg_is_in_recovery()"

_FIRST_WITH_TRANSACTION_TIMEOUT: Final = 170_000  # PostgreSQL 17, as `server_version_num`
# Turns `synchronous_commit` on if it is off. Any other level is kept: it flushes the commit too, and the operator chose
# it for their standbys. This is set per transaction, because a session's own value would hide the operator's later
# changes.
DURABLE_COMMIT: Final = (
    "set_config('synchronous_commit', COALESCE(NULLIF(current_setting('synchronous_commit'), 'off'), 'on'), true)"
)

# Orbit's queries are written for index lookups and nested loops, whatever the statistics say about a table's size.
# Sorting stays on: to avoid sorting a few rows, the planner would read a whole table in the order of its primary key.
PLANNER_SETTINGS: Final = {f"enable_{method}": "off" for method in ("seqscan", "bitmapscan", "hashjoin", "mergejoin")}

# With "auto", the planner would plan most prepared statements again for each use.
_OF_DIRECT_CONNECTIONS: Final = {
    "default_transaction_isolation": "read committed",
    "plan_cache_mode": "force_generic_plan",
}
SMALL_TABLE_PAGES: Final = 8

# Selects the tables that this role owns and that have doubled. `relpages` is the size at the last ANALYZE or VACUUM.
_DOUBLED_TABLES: Final = """
    SELECT relname FROM pg_class
    WHERE relnamespace = current_schema()::regnamespace AND relkind = 'r' AND pg_has_role(relowner, 'USAGE')
        AND pg_relation_size(oid) / current_setting('block_size')::int >= 2 * greatest(relpages, %s)
    ORDER BY relpages
"""


class Settings(NamedTuple):
    search_path: str = SCHEMA  # With `public`, Django would find the project's `django_migrations`.
    role: str | None = None
    lock_seconds: int = ROW_LOCK_SECONDS
    is_long: bool = False  # lifts the time limits, for commands that read or change whole tables


USUAL: Final = Settings()


def session_settings(usual: Settings = USUAL, *, announced_pid: int, server_version: int) -> str:
    """A statement that applies `usual` to the session and returns a row, but only on a direct connection.

    `announced_pid` is the process ID that the client was told when it connected. A pooler announces a made-up one.
    """
    values = _values(usual, server_version) | _OF_DIRECT_CONNECTIONS
    return f"SELECT {_set_configs(values, is_local=False)} WHERE pg_backend_pid() = {announced_pid}"


@cache
def local_settings(settings: Settings, of_session: Settings | None, server_version: int) -> str:
    """Returns a SELECT, without `%`, that applies what the session lacks. `of_session` is None behind a pooler."""
    present = {} if of_session is None else _values(of_session, server_version)
    missing = {name: value for name, value in _values(settings, server_version).items() if present.get(name) != value}
    return "SELECT " + ", ".join(filter(None, [_set_configs(missing, is_local=True), DURABLE_COMMIT]))


def _values(settings: Settings, server_version: int) -> dict[str, str]:
    search_path, role, lock_seconds, is_long = settings
    client_silence = "0" if is_long else f"{NEXT_STATEMENT_SECONDS}s"  # "0" turns a timeout off.
    values = {
        "search_path": search_path,
        "timezone": "UTC",
        "jit": "off",
        "client_min_messages": "warning",  # Only a warning tells that a commit was not replicated.
        "lock_timeout": f"{lock_seconds}s",
        # The server does not notice that its client has left until the statement ends. So it cancels a statement one
        # second before the client would give up.
        "statement_timeout": "0" if is_long else f"{RESPONSE_TIMEOUT_SECONDS - 1}s",
        "idle_in_transaction_session_timeout": client_silence,
        "tcp_user_timeout": client_silence,  # No other timeout interrupts a server that is blocked sending rows.
        **PLANNER_SETTINGS,
    }
    if server_version >= _FIRST_WITH_TRANSACTION_TIMEOUT:
        values["transaction_timeout"] = "0"
    if role:
        values["role"] = role
    return values


def _set_configs(values: dict[str, str], *, is_local: bool) -> str:
    return ", ".join(f"set_config('{name}', {_literal(value)}, {is_local})" for name, value in values.items())


def without_preamble(packet: str) -> str:
    return packet.split("; ", 2)[-1] if packet.startswith((BEGIN, STANDALONE)) else packet


def _literal(text: str) -> str:
    """Quotes text for SQL. It also escapes `%`, which marks a parameter, and `;`, which separates statements."""
    escaped = re.sub(r"['\\%;]", lambda match: f"\\x{ord(match[0]):02x}", text)
    return f"E'{escaped}'"


def analyze_doubled(connection: BaseDatabaseWrapper) -> None:
    with connection.cursor() as cursor:
        cursor.execute(_DOUBLED_TABLES, [SMALL_TABLE_PAGES])
        for (table,) in cursor.fetchall():
            cursor.execute(f"ANALYZE (SKIP_LOCKED) {connection.ops.quote_name(table)}")
