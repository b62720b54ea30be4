"""`manage.py orbit_recover`: after a restore, runs the server's command of that name with the project's outbox.

A restored Orbit database lacks the tasks that were accepted after the backup, but the outbox still has their entries.
This command exports those entries to files, from which the server recovers the tasks.

A restored project database looks like a copy, which Orbit refuses. After a recovery, the command therefore tells the
`ProjectGuard` to accept it.
"""

import json
import os
import subprocess
import tempfile
from argparse import ArgumentParser
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.management.base import CommandError
from django.db import Error as DatabaseError
from django.db import router

from orbit_sdk.contract.fingerprints import OUTBOX_VARIABLE
from orbit_sdk.contract.outbox.exports import entries_to_export, write_export
from orbit_sdk.contrib.django.management.base import DatabaseCommand
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.relay.relay import ProjectTable
from orbit_sdk.contrib.django.server.copies import ProjectGuard
from orbit_sdk.contrib.django.server.installed import server_command, server_environment
from orbit_sdk.contrib.django.server.models import NodeDatabase
from orbit_sdk.contrib.django.server.options import NodeOptions, node_options
from orbit_sdk.contrib.django.sharing.destinations import destination_of, orbit_backends
from orbit_sdk.errors import ConfigError

FINISHED_STATUSES = (0, 3)  # With 3, the server has listed entries that it cannot recover.


class Command(DatabaseCommand):
    help = "After a restore, pause all queues, recover lost tasks, and make those that must not run twice UNKNOWN."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: ArgumentParser) -> None:
        mode = parser.add_mutually_exclusive_group()
        mode.add_argument("--dry-run", action="store_true", help="print the report, and change nothing")
        mode.add_argument("--resume", action="store_true", help="only resume the queues that this command paused")
        mode.add_argument("--export", type=Path, metavar="FILE", help="only write the outbox, for a separate server")
        parser.add_argument("--stopped-at", metavar="TIME", help="a time by which all workers had stopped")
        parser.add_argument("--again", action="store_true", help="recover a database that was recovered before")
        parser.add_argument("--backend", default="default", help="backend alias in TASKS")
        parser.add_argument("--database", help="alias in DATABASES that holds the outbox (default: from the routers)")

    def handle(self, *args: Any, backend: str, database: str | None, export: Path | None, **options: Any) -> None:
        if database is not None and database not in settings.DATABASES:
            raise CommandError(f"--database: DATABASES has no alias {database!r}", returncode=2)
        if backend != "default" and backend not in orbit_backends():
            raise CommandError(f"--backend: TASKS has no OrbitBackend with the alias {backend!r}", returncode=2)
        using = database or router.db_for_write(OutboxEntry)
        flags = ["--" + name.replace("_", "-") for name in ("dry_run", "resume", "again") if options[name]]
        if options["stopped_at"] is not None:
            flags.append(f"--stopped-at={options['stopped_at']}")
        try:
            if export is None:
                self._run_server(backend, using, flags)
            elif flags:
                raise ConfigError(
                    f"--export cannot be combined with {', '.join(flags)}, which the server's command takes"
                )
            else:
                _export(export, using, destination_of(backend if backend in orbit_backends() else None))
                self.stdout.write(f"Next, run the server's `orbit_recover --outbox APPLICATION/NAMESPACE={export}`.")
        except (ConfigError, OSError) as error:
            raise CommandError(str(error), returncode=2) from None
        except DatabaseError as error:
            message = f"the project's database is not ready ({error}); load its backup, and run `manage.py migrate`"
            raise CommandError(message, returncode=2) from None

    def _run_server(self, alias: str, using: str, flags: list[str]) -> None:
        """Export the outbox for each namespace in the server's database, and pass the files to its command."""
        nodes, guard = _embedded_nodes(), ProjectGuard()
        if alias not in nodes:
            raise ConfigError(
                f"TASKS[{alias!r}] does not run a server with NODE. For a separate server, use --export FILE, and pass "
                "that file to the server's orbit_recover"
            )
        node = nodes[alias]
        command = [*server_command(node), "orbit_recover", *flags, *_identity_arguments(node, guard)]
        namespaces = {
            destination_of(name): other.name for name, other in nodes.items() if other.database_url == node.database_url
        }
        with tempfile.TemporaryDirectory(prefix="orbit-recover-") as folder:
            if "--resume" not in flags:
                for number, (destination, namespace) in enumerate(namespaces.items()):
                    path = Path(folder, f"{number}.jsonl")
                    _export(path, using, destination)
                    command.append(f"--outbox={namespace}={path}")
            environ = server_environment(node, node.port)
            environ[OUTBOX_VARIABLE] = json.dumps([node.application, node.namespace, guard.outbox_fingerprint()])
            process = subprocess.run(command, env=environ, capture_output=True, text=True, check=False)  # noqa: S603
        has_recovered = process.returncode in FINISHED_STATUSES and "--dry-run" not in flags and "--resume" not in flags
        if has_recovered:
            guard.confirm()
        self.stdout.write(process.stdout, ending="")
        if process.returncode:
            message = (
                process.stderr.strip().removeprefix("CommandError: ") or "the command was interrupted; run it again"
            )
            raise CommandError(message, returncode=max(process.returncode, 1))  # A signal gives a negative status.
        self.stderr.write(process.stderr, ending="")


def _embedded_nodes() -> dict[str, NodeOptions]:
    nodes = {alias: node_options(backend.options) for alias, backend in orbit_backends().items()}
    return {alias: node for alias, node in nodes.items() if node is not None and node.is_embedded}


def _identity_arguments(node: NodeOptions, guard: ProjectGuard) -> Iterator[str]:
    """Yield the arguments that keep the server from recovering the wrong Orbit database.

    The first names the database that this project has used so far. The second says that the project's database is a
    copy, which must not change the Orbit database of its original.
    """
    last_used_database = (
        NodeDatabase.objects.using(router.db_for_write(NodeDatabase)).filter(namespace=node.name).first()
    )
    if last_used_database:
        yield f"--database-id={last_used_database.database_id}"
    if guard.is_copy():
        yield f"--project-copy-id={guard.copy_id()}"


def _export(path: Path, using: str, destination: str) -> None:
    """Write the destination's entries to a new file. Only its owner can read it, because it has tasks' arguments."""
    with open(path.expanduser(), "x", encoding="utf-8", opener=partial(os.open, mode=0o600)) as file:
        write_export(file, entries_to_export(ProjectTable(using, destination)))
