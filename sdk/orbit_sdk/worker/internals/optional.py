"""The private names of the optional libraries: psycopg's pool, PyMySQL and Sentry's SDK.

The check at startup covers only the libraries that the program uses, and imports no other.
"""

import sys
from collections.abc import Callable, Iterator, Mapping
from types import SimpleNamespace
from typing import Any

from orbit_sdk.worker.internals.checking import Names

# The SDK replaces the pool's health check, to give it a time limit.
# Each lambda builds an instance for the check, because the class itself lacks the attributes.
_POOL_NAMES = (Names("psycopg_pool:ConnectionPool", ("_check",), lambda kind: kind(open=False, name="orbit-check")),)

# Without this, Orbit cannot cut the driver's silent connections.
_PYMYSQL_NAMES = (Names("pymysql.connections:Connection", ("_sock",), lambda kind: kind(defer_connect=True)),)

# Every supported version has these two hooks. The masking also uses newer ones, such as `before_send_log`. They need no
# check, because a version that lacks one of them does not send that kind of data.
_SENTRY_HOOKS = ("before_breadcrumb", "before_send")
# Without these, the arguments of sensitive tasks reach Sentry unmasked.
_SENTRY_NAMES = (
    Names("sentry_sdk:get_client", ("is_active", "options"), lambda get_client: get_client()),
    Names("sentry_sdk.consts:DEFAULT_OPTIONS", _SENTRY_HOOKS, lambda options: SimpleNamespace(**options)),
)


def names_in_use() -> Iterator[Names]:
    if sys.modules.get("sentry_sdk"):
        yield from _SENTRY_NAMES
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is None or not settings.configured:
        return
    if sys.modules.get("pymysql"):
        yield from _PYMYSQL_NAMES
    # Django imports psycopg_pool only for its first connection, so the settings must show whether it is used. Other
    # backends also have an option `pool`, which is why psycopg must be loaded too.
    has_pool = any((database.get("OPTIONS") or {}).get("pool") for database in settings.DATABASES.values())
    if has_pool and sys.modules.get("psycopg"):
        yield from _POOL_NAMES


def health_check_of(pool: object) -> Callable[[Any], None] | None:
    return getattr(pool, "_check", None)


def replace_health_check(pool: Any, check: Callable[[Any], None]) -> None:
    pool._check = check


def owner_of_descriptor(session: object) -> Any:
    """Return the object that has the `fileno()` of a driver's connection."""
    return getattr(session, "_sock", session)


def configured_hook(options: Mapping[str, Any], name: str) -> Any:
    # Sentry 2 keeps some hooks under `_experiments`.
    return options.get(name) or (options.get("_experiments") or {}).get(name)
