"""A system check for the settings of MySQL and MariaDB with which a task's outcome cannot be stored safely."""

from collections.abc import Iterator
from typing import Any

from django.apps import apps
from django.core.checks import CheckMessage, Warning
from django.db import connections

from orbit_sdk.contrib.celery import isolation
from orbit_sdk.contrib.django.checks.project import check_engine
from orbit_sdk.contrib.django.outbox import entries


def check_database(app_configs: Any, databases: Any = None, **kwargs: Any) -> Iterator[CheckMessage]:
    alias = entries.database()
    if alias not in (databases or ()):
        return
    for model in apps.get_models():
        if model._meta.app_label in ("orbit_celery", "django_celery_results"):
            yield from check_engine(alias, model._meta.db_table, "Celery's chains and chords can stay unfinished.")
    if isolation.is_forbidden(connections[alias]):
        problem = "With binlog_format=STATEMENT, Orbit cannot use READ COMMITTED. Celery's chords can stay unfinished."
        yield Warning(problem, hint="Set binlog_format to MIXED or ROW.", id="orbit_sdk.W011")
