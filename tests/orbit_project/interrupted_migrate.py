"""Runs `migrate ARGUMENTS`, interrupting every migration and starting it again each time. Prints their number.

A migration is interrupted after its 1st, 4th, 16th… schema change and just before it is recorded.
Retrying in one process saves loading Django hundreds of times.
"""

import contextlib
import itertools
import os
import sys

import django
from django.core.management import call_command
from django.db import connection
from django.db.migrations.executor import MigrationExecutor

apply_migration = MigrationExecutor.apply_migration
interrupted = set()


class Interrupted(BaseException):
    pass


class Interruption:
    def __init__(self, changes):
        self.changes_left = changes
        self.has_reached_record = False

    def __call__(self, execute, sql, *arguments):
        if sql.startswith("INSERT") and "django_migrations" in sql:
            self.has_reached_record = True
            raise Interrupted
        if sql.startswith(("CREATE", "ALTER", "DROP")):
            if self.changes_left == 0:
                raise Interrupted
            self.changes_left -= 1
        return execute(sql, *arguments)


def apply_with_interruptions(executor, state, migration, **options):
    for number in itertools.count():
        interruption = Interruption(4**number)
        with contextlib.suppress(Interrupted), connection.execute_wrapper(interruption):
            apply_migration(executor, state.clone(), migration, **options)
        if interruption.has_reached_record:
            break
    interrupted.update([(migration.app_label, migration.name), *migration.replaces])
    return apply_migration(executor, state, migration, **options)


if __name__ == "__main__":
    os.environ["DJANGO_SETTINGS_MODULE"] = "orbit_project.settings"
    django.setup()
    MigrationExecutor.apply_migration = apply_with_interruptions
    call_command("migrate", *sys.argv[1:], verbosity=0)
    print(len(interrupted))
