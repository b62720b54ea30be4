"""`manage.py orbit_recover`: makes a database that was restored from a backup safe to use.

A task that may have run since the backup gets a `Fate`. Tasks that the backup lacks are *lost*, and are recovered from
the projects' outboxes. A backup that was loaded in a new place is a copy, which the recovery confirms.

The *objections*, the reasons why the command must not run, are reported together.
"""

import argparse
import json
import os
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from django.conf import settings
from django.core.management.base import CommandError, CommandParser
from django.db import Error as DatabaseError
from django.db import connection
from django.db.migrations.executor import MigrationExecutor

from lifecycle_app.models import OperationIntent, StorageNode
from orbit_project.serving.outboxes import Outbox
from tasks_app import ids
from tasks_app.contract.fingerprints import OUTBOX_VARIABLE
from tasks_app.contract.outbox.exports import ExportedEntry, read_export
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.recovery import lost_tasks, recovery
from tasks_app.domain.recovery.lost_tasks import Entry
from tasks_app.domain.recovery.period import Fate
from tasks_app.domain.tenants.projects import ProjectOutbox, objection_to_outbox
from tasks_app.domain.upkeep.copies import CopyGuard
from tasks_app.instants import format_rfc3339, from_datetime, parse_rfc3339
from tasks_app.management import arguments
from tasks_app.management.base import ServerCommand
from tasks_app.models import Attempt, Namespace
from tasks_app.models.nodes import DatabaseIdentity

FATES: Final = {
    Fate.UNKNOWN: "UNKNOWN",
    Fate.REPEATED: "safe to repeat",
    Fate.NOT_DUE: "not yet due",
    Fate.ENDED: "failed, canceled or expired, and possibly replayed since",
}
UNKNOWABLE: Final = """
Orbit cannot know what else happened after the backup. Check these:
  - Revoked credentials and removed operators are valid again. New ones are gone.
  - Cancellations, signals, dismissals and decisions about UNKNOWN tasks are undone.
  - Queues, functions, limits, schedules and webhooks have their earlier settings and pauses.
  - Tasks that clients submitted without an outbox are gone, and so are their idempotency keys.
  - A task that runs again repeats its calls of enqueue(), and webhooks can repeat events."""
UNKNOWABLE_INTENTS: Final = (
    "  - Operation intents may be missing or outdated. Compare them with the external service before you start a node."
)


class Command(ServerCommand):
    help = "After a restore, pause all queues, recover lost tasks, and make those that must not run twice UNKNOWN."

    def add_arguments(self, parser: CommandParser) -> None:
        mode = parser.add_mutually_exclusive_group()
        mode.add_argument("--dry-run", action="store_true", help="print the report, and change nothing")
        mode.add_argument("--resume", action="store_true", help="only resume the queues that this command paused")
        parser.add_argument(
            "--stopped-at", type=_instant, metavar="TIME", help="a time by which all workers had stopped (default: now)"
        )
        parser.add_argument("--again", action="store_true", help="recover a database that was recovered before")
        parser.add_argument(
            "--outbox",
            type=_outbox,
            action="append",
            default=[],
            metavar="APPLICATION/NAMESPACE=FILE",
            help="a file from a project's `manage.py orbit_recover --export`; can be repeated",
        )
        # A project's own orbit_recover passes these: the ID of the Orbit database that the project expects, and the ID
        # of the project's own database if that is a copy.
        parser.add_argument("--database-id", help=argparse.SUPPRESS)
        parser.add_argument("--project-copy-id", help=argparse.SUPPRESS)

    def handle(self, *args: Any, dry_run: bool, again: bool, stopped_at: int | None, **options: Any) -> None:
        if options["resume"] and (again or stopped_at is not None or options["outbox"]):
            raise CommandError("--resume cannot be combined with --again, --stopped-at or --outbox", returncode=2)
        with arguments.as_command_errors():
            objections = list(_objections_to_backup(options["database_id"]))
            if objections:
                # This is the wrong database, or it cannot be read, so the checks of its contents are skipped.
                _refuse_if_any([*objections, *_objections_to_stop(stopped_at, last=None)])
            is_copy = CopyGuard().is_copy()
            if not is_copy:
                objections += _objections_to_project(options["project_copy_id"])
            if options["resume"]:
                _refuse_if_any(objections)
                self.stdout.write(f"Queues resumed: {recovery.resume()}")
                return
            objections += _objections_to_stop(stopped_at, last=Attempt.objects.order_by("pk").last())
            outboxes = [(config.namespace, Outbox(config).export()) for config in settings.ORBIT.outboxes]
            outboxes += [(namespace, _read_file(path)) for namespace, path in options["outbox"]]
            lost, objections_to_outboxes = _find_lost_entries(outboxes)
            _refuse_if_any([*objections, *objections_to_outboxes])
            report = recovery.recover(lost, stopped_at=stopped_at, again=again, dry_run=dry_run)
        if is_copy:
            copies = "Orbit's database and the project's" if options["project_copy_id"] else "Orbit's database"
            self.stdout.write(f"Restored data that the recovery confirms: {copies}.")
            self.stdout.write("If the database from which the backup was made still exists, do not use it any more.")
        self.stdout.write("\n".join(_lines(report, [namespace for namespace, _ in outboxes], dry_run=dry_run)))
        if report.failures:
            raise CommandError("\n  ".join(["these cannot be recovered:", *report.failures]), returncode=3)


def _find_lost_entries(
    outboxes: Iterable[tuple[str, Iterable[ExportedEntry]]],
) -> tuple[list[Entry], list[CommandError]]:
    lost: list[Entry] = []
    objections: list[CommandError] = []
    for name, exported in outboxes:
        try:
            lost += lost_tasks.missing(_entries(name, exported))
        except CommandError as objection:
            objections.append(objection)
    return lost, objections


def _lines(report: recovery.Report, outboxes: Sequence[str], *, dry_run: bool) -> Iterator[str]:
    # `continues` is the time of an earlier recovery, to which this run has only added outbox entries.
    if report.continues is None:
        groups = {
            "Affected tasks in the backup": report.kept,
            "Scheduled runs due since the backup": report.scheduled,
        }
    else:
        groups = {}
        yield f"Already recovered at {format_rfc3339(report.continues)}. After another restore, add --again."
    for title, fates in {**groups, "Tasks recovered from outboxes": report.lost}.items():
        yield f"{title}: {fates.total()}"
        yield from (f"  {fates[fate]} {text}" for fate, text in FATES.items() if fates[fate])
    yield f"Outboxes read: {', '.join(outboxes) or 'none (see --outbox)'}"
    if report.bulk_operations:
        yield f"Bulk operations stopped: {report.bulk_operations}"
    yield UNKNOWABLE
    if StorageNode.objects.exists() or OperationIntent.objects.exists():
        yield UNKNOWABLE_INTENTS
    yield ""
    if dry_run:
        yield "This was a dry run. Nothing was changed."
    else:
        yield "The queues are paused. Start Orbit, repeat those changes, and then run `orbit_recover --resume`."


def _refuse_if_any(objections: Sequence[CommandError]) -> None:
    if objections:
        raise CommandError(".\nAlso, ".join(map(str, objections)), returncode=objections[0].returncode)


def _objections_to_backup(database_id: str | None) -> Iterator[CommandError]:
    executor = MigrationExecutor(connection)
    is_migrated = not executor.migration_plan(executor.loader.graph.leaf_nodes())
    if executor.loader.applied_migrations and not is_migrated:
        advice = "run the server's manage.py migrate (in a Django project, manage.py orbit_server migrate)"
        yield CommandError(f"the backup is from an earlier release; {advice}", returncode=2)
    elif not is_migrated or not Namespace.objects.exists():
        yield CommandError("the database is empty; load the backup first", returncode=2)
        return
    # A backup from an earlier release may lack the table that has the database's id.
    has_id = is_migrated or DatabaseIdentity._meta.db_table in connection.introspection.table_names()
    if database_id is not None and has_id and not DatabaseIdentity.objects.filter(database_id=database_id).exists():
        message = f"this is not the project's Orbit database {database_id}; check NODE and the backup that you loaded"
        yield CommandError(message, returncode=2)


def _objections_to_project(project_copy_id: str | None) -> Iterator[CommandError]:
    """Keeps a staging project, for example, from recovering its tasks into the production database.

    Such a project's database is a copy although Orbit's is not, or its outbox is not the one that has been sending.
    """
    if project_copy_id is not None:
        yield CommandError(
            "the project's database is a copy, but Orbit's is not. Check that NODE does not lead to the original's "
            f"Orbit database, run `manage.py orbit_confirm_database {project_copy_id}`, and repeat this command",
            returncode=2,
        )
    if OUTBOX_VARIABLE in os.environ:  # A project's own orbit_recover passes its outbox's fingerprint there.
        application, namespace, fingerprint = json.loads(os.environ[OUTBOX_VARIABLE])
        if objection := objection_to_outbox(application, namespace, ProjectOutbox(fingerprint)):
            yield CommandError(objection)


def _objections_to_stop(stopped_at: int | None, last: Attempt | None) -> Iterator[CommandError]:
    """Checks `--stopped-at` against the present, and against the newest attempt in the backup, `last`."""
    if stopped_at is None:
        return
    now_us = database_now_us()
    if stopped_at > now_us:
        yield CommandError(f"--stopped-at must not be in the future: it is {format_rfc3339(now_us)}", returncode=2)
    elif last is not None and from_datetime(last.started_at) > stopped_at:
        message = f"--stopped-at is too early: a task started at {format_rfc3339(last.started_at)}"
        yield CommandError(message, returncode=2)


def _entries(name: str, exported: Iterable[ExportedEntry]) -> Iterator[Entry]:
    application, _, namespace = name.partition("/")
    namespace_row = Namespace.objects.filter(application__name=application, name=namespace).first()
    if namespace_row is None:
        raise CommandError(f"there is no namespace {name} for the outbox; create it first", returncode=2)
    try:
        for key, request, task_id, enqueued_at, from_acceptance, position in exported:
            if task_id and not ids.is_id(task_id):
                raise ValueError(f"the task_id of {key!r} must be 32 hex digits")
            called_at = parse_rfc3339(enqueued_at)
            yield Entry(
                namespace_row.namespace_id, key, request, task_id, called_at, from_acceptance, position=position
            )
    except (OSError, ValueError, DatabaseError) as error:
        raise CommandError(f"the outbox of {name} cannot be read: {error}", returncode=2) from error


def _read_file(path: Path) -> Iterator[ExportedEntry]:
    with path.open(encoding="utf-8-sig") as file:
        yield from read_export(file)


def _outbox(text: str) -> tuple[str, Path]:
    namespace, _, path = text.partition("=")
    if "/" not in namespace or not path:
        raise argparse.ArgumentTypeError(f"must be APPLICATION/NAMESPACE=FILE, not {text!r}")
    return namespace, arguments.path(path)


def _instant(text: str) -> int:
    try:
        return parse_rfc3339(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
