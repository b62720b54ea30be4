"""Checks the properties of a PostgreSQL database that Orbit cannot set: version, encoding, durability, privileges."""

from dataclasses import dataclass
from typing import Final

from django.apps import apps
from django.conf import settings
from django.db import DataError, ProgrammingError
from django.db.backends.base.base import BaseDatabaseWrapper

from tasks_app.databases.assertions import first_row
from tasks_app.databases.postgresql.errors import PERMISSION_DENIED, sqlstate
from tasks_app.databases.postgresql.session import SCHEMA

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


def faults(connection: BaseDatabaseWrapper) -> list[str]:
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


def warnings(connection: BaseDatabaseWrapper) -> list[str]:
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


def migration_grants(connection: BaseDatabaseWrapper) -> str:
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
    # These two cannot be set per transaction. `standard_conforming_strings` is used to parse the statements before a
    # transaction's settings take effect, and `DateStyle` to read the rows when they may have expired.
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
    if may_use is None:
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
