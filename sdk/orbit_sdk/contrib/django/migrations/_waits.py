"""Makes the project's `migrate` say what a change to one of Orbit's tables is waiting for.

The underscore keeps Django from loading this module as a migration.
"""

import sys

from django.apps import AppConfig
from django.db import connections
from django.db.models.signals import post_migrate, pre_migrate

from orbit_sdk.internals.django import add_execute_wrapper, remove_execute_wrapper
from orbit_sdk.shared.migration_waits import WaitReporter

_REPORTER = WaitReporter(lambda line: sys.stderr.write(f"\n{line}\n"), containing="orbit_")


def report_waits(app: AppConfig) -> None:
    pre_migrate.connect(_start, sender=app)
    post_migrate.connect(_stop, sender=app)


def _start(using: str, **kwargs: object) -> None:
    _stop(using)  # A run that failed has sent no `post_migrate`.
    add_execute_wrapper(connections[using], _REPORTER)


def _stop(using: str, **kwargs: object) -> None:
    remove_execute_wrapper(connections[using], _REPORTER)
