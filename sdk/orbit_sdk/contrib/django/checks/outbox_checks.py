"""Checks that outbox entries are written where a relay reads them, in tables that can store every character.

Here, a *tenant* is one of django-tenants or django-pgschemas, which give each tenant a PostgreSQL schema.
"""

from collections.abc import Iterator, Mapping, Sequence
from datetime import timedelta
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Warning
from django.db import connections, router
from django.db.models import Count

from orbit_sdk.contrib.django.models import OutboxEntry, OutboxState
from orbit_sdk.contrib.django.outbox import clock
from orbit_sdk.contrib.django.sharing.destinations import DEVELOPMENT, MAIN, alias_in, destination_of, orbit_backends

UNREAD_MINUTES = 10
_TABLE = OutboxEntry._meta.db_table
_VENDORS = ("postgresql", "mysql", "sqlite")
_SCHEMAS_SHOWN = 5
_REMOVE_TABLES = (
    "In each tenant's schema that has the tables orbit_outbox_*, send the waiting entries with "
    "`orbit_outbox_relay --once`, and then drop those tables."
)

_APP_LABELS = ("orbit_outbox", "orbit_celery")
_UNICODE_SETS = ("utf8mb4", "utf16", "utf16le", "utf32", "gb18030", "binary")
_COLUMNS = (
    "SELECT DISTINCT table_name, character_set_name FROM information_schema.columns"
    " WHERE table_schema = DATABASE() AND table_name LIKE 'orbit%'"
)


def check_tenant_apps(app_configs: Any, **kwargs: Any) -> Iterator[CheckMessage]:
    """This is only a warning, because a project may enqueue only in the public schema, or relay each tenant itself."""
    config = OutboxEntry._meta.app_config
    names = {config.name, f"{type(config).__module__}.{type(config).__name__}"}
    for setting, installed in _tenant_apps().items():
        if names.intersection(installed):
            yield Warning(
                f"{config.name!r} is in {setting}, so each tenant has its own outbox. Relays read only that of the "
                "public schema, so tasks that are enqueued for a tenant never run.",
                hint=f"List it only among the shared apps, and migrate. {_REMOVE_TABLES}",
                id="orbit_sdk.W016",
            )


def check_unread_outboxes(app_configs: Any, databases: Any = None, **kwargs: Any) -> Iterator[CheckMessage]:
    """Query the databases for what settings do not show, such as leftover tables or a per-request router."""
    for alias in databases or ():
        vendor = connections[alias].vendor
        if vendor == "postgresql" and _tenant_apps():
            yield from _check_tenant_schemas(alias)
        if vendor in _VENDORS and router.allow_migrate_model(alias, OutboxEntry) and _has_outbox(alias):
            yield from _check_unread_entries(alias)


def _tenant_apps() -> dict[str, Sequence[str]]:
    # TENANT_TYPES and TENANT_APPS are settings of django-tenants, and TENANTS is that of django-pgschemas.
    setting = "TENANT_TYPES" if getattr(settings, "HAS_MULTI_TYPE_TENANTS", False) else "TENANTS"
    tenant_types = getattr(settings, setting, None)
    apps_by_setting = {}
    if isinstance(tenant_types, Mapping):
        for name, tenant_type in tenant_types.items():
            if name != _public_schema() and isinstance(tenant_type, Mapping) and "APPS" in tenant_type:
                apps_by_setting[f"{setting}[{name!r}]['APPS']"] = tenant_type["APPS"]
    if apps_by_setting:
        return apps_by_setting
    apps_of_all_tenants = getattr(settings, "TENANT_APPS", None)
    return {"TENANT_APPS": apps_of_all_tenants} if apps_of_all_tenants else {}


def _public_schema() -> str:
    return str(getattr(settings, "PUBLIC_SCHEMA_NAME", "public"))


def _check_tenant_schemas(alias: str) -> Iterator[CheckMessage]:
    with connections[alias].cursor() as cursor:
        cursor.execute(
            "SELECT schemaname FROM pg_tables WHERE tablename = %s AND schemaname <> %s ORDER BY 1 LIMIT %s",
            [_TABLE, _public_schema(), _SCHEMAS_SHOWN],
        )
        schemas = [name for (name,) in cursor.fetchall()]
    if schemas:
        yield Warning(
            f"Tenants' schemas, such as {', '.join(schemas)}, have their own table {_TABLE}. Their tasks are written "
            "there, and no relay reads them.",
            hint=_REMOVE_TABLES,
            id="orbit_sdk.W016",
        )


def _has_outbox(alias: str) -> bool:
    """Whether the table and its `destination` column exist. `migrate` runs the check before it creates them."""
    introspection = connections[alias].introspection
    with connections[alias].cursor() as cursor:
        if _TABLE not in introspection.table_names(cursor):
            return False
        return any(column.name == "destination" for column in introspection.get_table_description(cursor, _TABLE))


def _check_unread_entries(alias: str) -> Iterator[CheckMessage]:
    due_before = clock.now(alias) - timedelta(minutes=UNREAD_MINUTES)
    unread = OutboxEntry.objects.using(alias).filter(
        state=OutboxState.PENDING, attempts=0, next_attempt_at__lt=due_before
    )
    if alias == router.db_for_write(OutboxEntry):
        unread = unread.exclude(destination__in=(MAIN, destination_of(None)))  # `manage.py orbit` sends these.
    for destination, count in unread.values_list("destination").annotate(Count("id")).order_by("destination"):
        command = f"manage.py orbit_outbox_relay --database {alias}"
        backend = alias_in(destination)
        hint = f"Run `{command}`." if backend == MAIN else f"Run `{command} --backend {backend}`."
        if destination.endswith(DEVELOPMENT):
            hint = f"They are for the development server, so use its settings. {hint}"
        elif destination not in (MAIN, *map(destination_of, orbit_backends())):
            hint = f"Restore TASKS[{destination!r}] with the OPTIONS of the process that enqueued them. {hint}"
        yield Warning(
            f"No relay has read {count:,} of the outbox entries in the database {alias!r} for more than "
            f"{UNREAD_MINUTES} minutes. `manage.py orbit` sends those of only one database and backend.",
            hint=hint,
            id="orbit_sdk.W017",
        )


def check_character_sets(app_configs: Any, databases: Any = None, **kwargs: Any) -> Iterator[CheckMessage]:
    """These are only warnings, because tasks without such characters work."""
    models = [model for model in apps.get_models() if model._meta.app_label in _APP_LABELS]
    for alias in databases or ():
        if connections[alias].vendor != "mysql":
            continue
        tables = {model._meta.db_table for model in models if router.allow_migrate_model(alias, model)}
        if tables:
            yield from _check_database(alias, tables)


def _check_database(alias: str, tables: set[str]) -> Iterator[CheckMessage]:
    with connections[alias].cursor() as cursor:
        cursor.execute("SELECT @@character_set_database, @@character_set_connection")
        default_set, connection_set = cursor.fetchone()
        cursor.execute(_COLUMNS)
        columns = [(table, charset) for table, charset in cursor.fetchall() if table in tables]
    if connection_set not in _UNICODE_SETS:
        yield _warning(
            f"The connection to the database {alias!r} uses the character set {connection_set}.",
            f"Set 'charset' to 'utf8mb4' in DATABASES[{alias!r}]['OPTIONS'], and in any SET NAMES statement.",
        )
    limited_tables = {table: charset for table, charset in columns if charset and charset not in _UNICODE_SETS}
    # `migrate` runs this check just before it creates the missing tables, which will get the default set.
    if default_set not in _UNICODE_SETS:
        missing_tables = tables - {table for table, _ in columns}
        limited_tables |= dict.fromkeys(missing_tables, default_set)
    if limited_tables:
        names = " and ".join(sorted(set(limited_tables.values())))
        statements = " ".join(
            f"ALTER TABLE `{table}` CONVERT TO CHARACTER SET utf8mb4;" for table in sorted(limited_tables)
        )
        yield _warning(
            f"Orbit's tables in the database {alias!r} use the character set {names}.",
            f"After `migrate`, run: {statements}",
        )


def _warning(problem: str, hint: str) -> CheckMessage:
    consequence = "Arguments, signals and results with other characters, such as emoji, cannot be stored."
    return Warning(f"{problem} {consequence}", hint=hint, id="orbit_sdk.W050")
