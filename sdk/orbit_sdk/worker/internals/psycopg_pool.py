"""Reaches the health check of psycopg's connection pool, which the SDK replaces to give it a time limit."""

from collections.abc import Callable
from typing import Any

from orbit_sdk.worker.internals.checking import Names

NAMES = (Names("psycopg_pool:ConnectionPool", ("_check",), lambda kind: kind(open=False, name="orbit-check")),)


def health_check_of(pool: object) -> Callable[[Any], None] | None:
    return getattr(pool, "_check", None)


def replace_health_check(pool: Any, check: Callable[[Any], None]) -> None:
    pool._check = check
