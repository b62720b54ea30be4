"""Checks and maintains a PostgreSQL database, and locks it for migrations.

The migration lock is an advisory lock in the open transaction of a separate connection. Unlike a session's lock, it is
safe behind PgBouncer. Waiters poll, because a waiting statement would hold a snapshot, which holds back vacuum and
concurrent index builds.

Every claim steps over the old row versions that vacuum cannot remove. A session, a prepared transaction or a
replication slot can each still need old row versions. Such a *holder* has a *horizon*, the oldest transaction ID that
it needs, and vacuum keeps all versions from that transaction on.

Only a privileged user sees when another user's transaction began, and standbys and slots have no start time. The audit
log then translates the horizon into a time, because each of its rows has both a time and a transaction ID (`xmin`).
"""

import time
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Final

from django.apps import apps
from django.conf import settings
from django.core.management.base import CommandError
from django.db import DataError, ProgrammingError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper

from tasks_app.databases.backend import Size, Upkeep
from tasks_app.databases.migrating import lock_tries
from tasks_app.databases.postgresql import session
from tasks_app.databases.postgresql.errors import NO_SUCH_TABLE, PERMISSION_DENIED, sqlstate
from tasks_app.databases.postgresql.session import SCHEMA
from tasks_app.databases.upkeep import first_row
from tasks_app.ids import id_floor
from tasks_app.instants import US_PER_SECOND

# The outbox is in one of the Django project's schemas, but reading its size needs no privilege.
_SIZE: Final = """
    SELECT SUM(pg_total_relation_size(oid))::bigint,
        (SUM(pg_total_relation_size(oid)) FILTER (WHERE relname ~ '^orbit_outbox_'))::bigint
    FROM pg_class WHERE relkind = 'r' AND (relnamespace = current_schema()::regnamespace OR relname ~ '^orbit_outbox_')
"""

KEY: Final = int.from_bytes(b"orbitmig")  # of the migration lock
POLL_SECONDS: Final = 0.2

# How far back the audit log is searched. Transaction IDs wrap around, so much older ones cannot be compared.
DATED_SECONDS_MAX: Final = 7 * 86_400

# Selects (name, horizon, start time or NULL) of each holder.
# - While a writing transaction is open, in any database, its ID is the horizon of every reader that begins later. Only
#   the writer is to blame, so a reader is left out if its horizon is a writer's ID.
# - A reader matters only in this database, or as a standby's session, which has no database.
# - Vacuums are left out, because they do not hold each other back.
_HOLDERS: Final = """
    WITH sessions AS (
        SELECT *, concat_ws(', ', 'pid ' || pid, NULLIF(application_name, ''), usename) AS name FROM pg_stat_activity
        WHERE usesysid IS NOT NULL AND pid <> pg_backend_pid() AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
    ), writers (name, horizon, began) AS (
        SELECT name, backend_xid, xact_start FROM sessions WHERE backend_xid IS NOT NULL
        UNION ALL SELECT 'prepared transaction ' || gid, transaction, prepared FROM pg_prepared_xacts
    ), readers (name, horizon, began) AS (
        SELECT name, backend_xmin, xact_start FROM sessions WHERE datname IS NULL OR datname = current_database()
        UNION ALL SELECT 'replication slot ' || slot_name, xmin, NULL FROM pg_replication_slots
    )
    SELECT name, horizon::text, (EXTRACT(EPOCH FROM began) * 1000000)::bigint FROM (
        SELECT * FROM writers
        UNION ALL SELECT * FROM readers WHERE horizon IS NOT NULL AND horizon NOT IN (SELECT horizon FROM writers)
    ) holders
"""
# Takes a horizon and a range of audit IDs. Selects whether the last entry in the range was written by the horizon's
# transaction or a later one. `age` counts backwards from the current transaction.
_LAST_ENTRY_IS_NEWER: Final = (
    "SELECT age(xmin) <= age(%s::xid) FROM orbit_audit_entry WHERE audit_id >= %s AND audit_id < %s"
    " ORDER BY audit_id DESC LIMIT 1"
)

VERSION_MIN: Final = 15
_ROLE_REFUSED_STATES: Final = (PERMISSION_DENIED, "22023", "42704")  # The last two mean that the role does not exist.

# Neon turns fsync off, because its storage service makes each commit durable.
IS_DURABLE: Final = "current_setting('fsync')::bool OR coalesce(current_setting('neon.timeline_id', true), '') <> ''"

_SERVER: Final = f"""
    SELECT quote_ident(current_database()), quote_ident(current_user), quote_ident(session_user),
        current_setting('server_version_num')::int / 10000, current_setting('server_encoding'),
        {IS_DURABLE}, current_setting('standard_conforming_strings')::bool,
        current_setting('DateStyle'), (SELECT reset_val FROM pg_settings WHERE name = 'search_path')
"""
# Selects the other logins that can read every table outside Orbit's schema, but not all tables inside it. Such a login
# probably makes backups. System tables, the outbox and the tables of extensions (deptype 'e') do not count.
_BACKUP_ROLES: Final = f"""
    SELECT string_agg(quote_ident(rolname), ', ' ORDER BY rolname) FROM pg_roles AS r
    WHERE rolcanlogin AND rolname <> session_user AND has_database_privilege(r.oid, current_database(), 'CONNECT')
        AND NOT pg_has_role(r.oid, current_user, 'USAGE') AND NOT pg_has_role(r.oid, 'pg_read_all_data', 'USAGE')
        AND (
            SELECT bool_and(has_schema_privilege(r.oid, n.oid, 'USAGE') AND has_table_privilege(r.oid, t.oid, 'SELECT'))
            FROM pg_class AS t JOIN pg_namespace AS n ON n.oid = relnamespace
            WHERE relkind IN ('r', 'p') AND nspname !~ '^(pg_|information_schema$)' AND relname !~ '^orbit_outbox_'
                AND nspname <> '{SCHEMA}'
                AND t.oid NOT IN (SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass AND deptype = 'e')
        )
        AND EXISTS (
            SELECT FROM pg_class AS t WHERE relnamespace = to_regnamespace('{SCHEMA}') AND relkind IN ('r', 'p', 'S')
                AND NOT (has_schema_privilege(r.oid, relnamespace, 'USAGE')
                    AND has_table_privilege(r.oid, t.oid, 'SELECT'))
        )
"""


class PostgreSQLUpkeep(Upkeep):
    def faults(self, *, before_migration: bool) -> list[str]:
        return database_faults(self.connection)

    def warnings(self) -> list[str]:
        return database_warnings(self.connection)

    def summary(self) -> str:
        sql = f"SELECT current_setting('server_version'), {IS_DURABLE}"
        version, durable = first_row(self.connection, sql)
        return f"PostgreSQL {version}, schema {SCHEMA}, READ COMMITTED, UTF8, {'durable' if durable else 'fsync off'}"

    def probe(self, run: Callable[[str], object]) -> None:
        """Checks that the database accepts writes.

        The UPDATE matches no row, but the server refuses it whenever it would refuse a new task.
        """
        try:
            run("UPDATE orbit_application SET running = running WHERE application_id = ''")
        except ProgrammingError as error:
            if sqlstate(error) != NO_SUCH_TABLE:  # The database may not be migrated yet.
                raise

    @contextmanager
    def migration_lock(self, waiting: Callable[[], None]) -> Iterator[None]:
        with migration_lock(self.connection, waiting):
            # IF NOT EXISTS would need the privilege even if the schema exists.
            if first_row(self.connection, f"SELECT to_regnamespace('{SCHEMA}') IS NULL")[0]:
                with self.connection.cursor() as cursor:
                    cursor.execute(f"CREATE SCHEMA {SCHEMA}")
            try:
                yield
            except ProgrammingError as error:
                if sqlstate(error) != PERMISSION_DENIED:
                    raise
                self.connection.close()  # Django leaves a migration's transaction open if a deferred statement fails.
                with closing(self.connection.copy()) as other:
                    grants = grants_for_migration(other)
                raise CommandError(
                    f"{str(error).splitlines()[0]}. Migrate as the owner of the tables, or have an administrator hand"
                    f" them over. Run: {grants}"
                ) from error

    def refresh_statistics(self, tables: Collection[str], rows_when_analyzed: dict[tuple[str, str], int]) -> None:
        session.analyze_doubled(self.connection)

    def old_snapshots(self, before_us: int) -> dict[str, int]:
        return snapshot_held_since(self.connection, before_us)

    def size(self) -> Size:
        return Size(*first_row(self.connection, _SIZE))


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
            # This connection idles in its transaction while the other one migrates.
            cursor.execute("SET LOCAL idle_in_transaction_session_timeout = 0")
        yield


def snapshot_held_since(connection: BaseDatabaseWrapper, before_us: int) -> dict[str, int]:
    """Returns the holders that have kept old row versions since `before_us` or earlier, each with its start time."""
    since_by_holder: dict[str, int] = {}
    estimates: dict[str, int | None] = {}
    with connection.cursor() as cursor:
        cursor.execute(_HOLDERS)
        for name, horizon, began_us in cursor.fetchall():
            if began_us is None and horizon not in estimates:
                estimates[horizon] = _estimate_start(cursor, horizon, before_us)
            since_us = began_us or estimates[horizon]
            if since_us is not None and since_us <= before_us:
                since_by_holder[name] = min(since_us, since_by_holder.get(name, since_us))
    return since_by_holder


def _estimate_start(cursor: CursorWrapper, horizon: str, before_us: int) -> int | None:
    """Searches the audit log for the earliest second at which a transaction after `horizon` had written an entry."""
    seconds = range(before_us - DATED_SECONDS_MAX * US_PER_SECOND, before_us + 1, US_PER_SECOND)

    def existed_at(at_us: int) -> bool:
        cursor.execute(_LAST_ENTRY_IS_NEWER, [horizon, id_floor(seconds.start), id_floor(at_us)])
        row = cursor.fetchone()
        return row is not None and bool(row[0])

    if not existed_at(before_us):
        return None
    return seconds[bisect_left(seconds, True, hi=len(seconds) - 1, key=existed_at)]


@dataclass(frozen=True, slots=True)
class Server:
    database: str  # The three names are quoted for SQL.
    role: str  # whose privileges apply; it differs from the login with the option `assume_role`
    login: str  # the user that connected
    version: int
    encoding: str
    is_durable: bool
    has_standard_strings: bool
    date_style: str
    default_search_path: str

    def set_default(self, assignment: str) -> str:
        return f"ALTER ROLE {self.login} IN DATABASE {self.database} SET {assignment}"


def database_faults(connection: BaseDatabaseWrapper) -> list[str]:
    try:
        server = Server(*first_row(connection, _SERVER))
    except (DataError, ProgrammingError) as error:
        role = connection.settings_dict["OPTIONS"].get("assume_role")
        if not role or sqlstate(error) not in _ROLE_REFUSED_STATES:
            raise
        quoted = connection.ops.quote_name
        user = connection.settings_dict["USER"] or "<user>"
        return [f"assume_role: {str(error).strip()}. Check its name, or run: GRANT {quoted(role)} TO {quoted(user)}"]
    return [
        *_setting_faults(server),
        *_search_path_faults(connection, server),
        # These three stop at the first fault. The last reads a table, which needs the privileges that the others check.
        *(_schema_faults(connection, server) or _table_faults(connection, server) or _sharing_faults(connection)),
    ]


def database_warnings(connection: BaseDatabaseWrapper) -> list[str]:
    """Warns of logins whose pg_dump would fail at Orbit's schema. It holds secrets, so Orbit grants nothing itself."""
    (roles,) = first_row(connection, _BACKUP_ROLES)
    if roles is None:
        return []
    database, owners = first_row(
        connection,
        "SELECT quote_ident(current_database()), string_agg(DISTINCT relowner::regrole::text, ', ')"
        f" FROM pg_class WHERE relnamespace = to_regnamespace('{SCHEMA}')",
    )
    grants = [f"GRANT USAGE ON SCHEMA {SCHEMA}"]
    for kind in ("TABLES", "SEQUENCES"):
        grants.append(f"GRANT SELECT ON ALL {kind} IN SCHEMA {SCHEMA}")
        grants.append(f"ALTER DEFAULT PRIVILEGES FOR ROLE {owners} IN SCHEMA {SCHEMA} GRANT SELECT ON {kind}")
    statements = "; ".join(f"{grant} TO {roles}" for grant in grants)
    return [
        f"pg_dump fails for {roles}, who can read every table except those in the schema {SCHEMA}. If such a role makes"
        f" backups, connect to {database} as its owner. Run: {statements}"
    ]


def grants_for_migration(connection: BaseDatabaseWrapper) -> str:
    """The statements that let this role change the schema. A node that only serves does not need them."""
    (role,) = first_row(connection, "SELECT quote_ident(current_user)")
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT quote_ident(tablename) FROM pg_tables"
            f" WHERE schemaname = '{SCHEMA}' AND NOT pg_has_role(tableowner, 'USAGE') ORDER BY 1"
        )
        transfers = [f"ALTER TABLE {SCHEMA}.{table} OWNER TO {role}" for (table,) in cursor.fetchall()]
    return "; ".join([f"GRANT CREATE ON SCHEMA {SCHEMA} TO {role}", *transfers])


def _setting_faults(server: Server) -> list[str]:
    messages = []
    if server.version < VERSION_MIN:
        messages.append(f"PostgreSQL {VERSION_MIN} or newer is required, found {server.version}")
    if server.encoding != "UTF8":
        messages.append(
            f"the database's encoding is {server.encoding}, but Orbit needs UTF8. Give it another database."
            f" Run: CREATE DATABASE orbit_utf8 OWNER {server.role} ENCODING 'UTF8' LOCALE 'C' TEMPLATE template0"
        )
    if not server.is_durable and not settings.ORBIT.accept_relaxed_durability:
        messages.append(
            "fsync is off, so a power failure can lose commits and corrupt the database"
            " (ORBIT_ACCEPT_RELAXED_DURABILITY=1 accepts that)."
            " Run: ALTER SYSTEM SET fsync = on; SELECT pg_reload_conf()"
        )
    # These two cannot be set per transaction. Statements are parsed with `standard_conforming_strings` before a
    # transaction's settings take effect, and rows may be decoded with `DateStyle` after those settings have ended.
    if not server.has_standard_strings:
        messages.append(
            f"standard_conforming_strings is off. Run: {server.set_default('standard_conforming_strings = on')}"
        )
    if not server.date_style.startswith("ISO"):
        messages.append(
            f"DateStyle must be ISO, but is {server.date_style}. Run: {server.set_default('DateStyle = ISO')}"
        )
    return messages


def _search_path_faults(connection: BaseDatabaseWrapper, server: Server) -> list[str]:
    """Reports a Django project that would see Orbit's tables, as one that logs in as `orbit` does by default."""
    path = [entry.strip(' "').replace("$user", server.role) for entry in server.default_search_path.split(",")]
    if SCHEMA not in path:
        return []
    with connection.cursor() as cursor:
        cursor.execute("SELECT schemaname FROM pg_tables WHERE tablename = 'django_migrations'")
        projects = {schema for (schema,) in cursor.fetchall()} - {SCHEMA}
    from_orbit_on = path[path.index(SCHEMA) :]
    if projects.isdisjoint(from_orbit_on):
        return []
    others = ", ".join(connection.ops.quote_name(schema) for schema in path if schema != SCHEMA)
    return [
        f"the schema {SCHEMA} is in the search path of {server.login}, so Orbit's tables would hide those of the"
        f" Django project in this database. Run: {server.set_default(f'search_path = {others}')}"
    ]


def _schema_faults(connection: BaseDatabaseWrapper, server: Server) -> list[str]:
    may_create, may_use, may_create_tables, is_empty = first_row(
        connection,
        "SELECT has_database_privilege(current_database(), 'CREATE'), has_schema_privilege(id, 'USAGE'),"
        " has_schema_privilege(id, 'CREATE'), NOT EXISTS (SELECT FROM pg_class WHERE relnamespace = id)"
        f" FROM to_regnamespace('{SCHEMA}') AS id",
    )
    if may_use is None:  # The schema does not exist.
        problem, statement = "create the schema", f"CREATE SCHEMA {SCHEMA} AUTHORIZATION {server.role}"
        is_allowed = may_create
    else:
        problem, statement = "use the schema", f"GRANT USAGE, CREATE ON SCHEMA {SCHEMA} TO {server.role}"
        # If the tables exist, another role may be the one that migrates, so this one need not create any.
        is_allowed = may_use and (may_create_tables or not is_empty)
    if is_allowed:
        return []
    return [f"{server.role} may not {problem} {SCHEMA}. Connect to {server.database} as its owner. Run: {statement}"]


def _table_faults(connection: BaseDatabaseWrapper, server: Server) -> list[str]:
    (count,) = first_row(
        connection,
        "SELECT count(DISTINCT oid) FROM pg_class, unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) AS privilege"
        f" WHERE relnamespace = to_regnamespace('{SCHEMA}') AND relkind = 'r'"
        " AND NOT has_table_privilege(oid, privilege)",
    )
    if not count:
        return []
    return [
        f"{server.role} may not read and write {count} of the tables. Connect to {server.database} as their owner."
        f" Run: GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {SCHEMA} TO {server.role}"
    ]


def _sharing_faults(connection: BaseDatabaseWrapper) -> list[str]:
    """Reports another Django project's tables in Orbit's schema. Its superusers would become Orbit's operators."""
    if first_row(connection, f"SELECT to_regclass('{SCHEMA}.django_migrations') IS NULL")[0]:
        return []
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT DISTINCT app FROM {SCHEMA}.django_migrations")
        migrated = {app for (app,) in cursor.fetchall()}
    # The schema is Orbit's if Orbit has migrated it, or has so far migrated only other apps that it installs.
    if "tasks_app" in migrated or migrated <= apps.app_configs.keys():
        return []
    return [f"the schema {SCHEMA} holds the tables of another Django project. Give Orbit another database"]
