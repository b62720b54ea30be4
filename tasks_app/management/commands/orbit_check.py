"""`manage.py orbit_check [--repair]`: checks the invariants of the whole database and reports what is wrong.

A finding is either a fault or a note, which is harmless. Only a wrong counter (a finding's `drift`) can be repaired.
"""

import json
import time
from collections.abc import Sequence
from typing import Any, Final

from django.core.management.base import CommandError, CommandParser
from django.db import connection

from tasks_app.databases.backend import backend_of
from tasks_app.domain import audit
from tasks_app.domain.upkeep import checks, row_checks
from tasks_app.domain.upkeep.checks import Finding
from tasks_app.management import arguments
from tasks_app.management.base import ServerCommand

ACTOR = audit.command("orbit_check")
SHOWN_MAX: Final = 50  # findings per check; one bug causes many

# This must precede `add_arguments`, which lists the registered checks.
row_checks.register_checks()


class Command(ServerCommand):
    help = (
        "Check the consistency of the database, for example that counters match rows, each task has at most "
        "one live attempt, each receipt has a task, and revisions have no gaps. Safe to run while Orbit is "
        "in use. Exits with status 1 if a check fails."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--repair", action="store_true", help="recompute incorrect counters from the rows; changes nothing else"
        )
        parser.add_argument(
            "--only", action="append", choices=checks.names(), help="run only this check; can be repeated"
        )
        parser.add_argument("--json", action="store_true", help="print a JSON object")

    def handle(self, *args: Any, **options: Any) -> None:
        began = time.monotonic()
        # `long_statements` raises the database's timeouts, because the checks read whole tables.
        with arguments.as_command_errors(), backend_of(connection).long_statements():
            by_check = self._run_checks(options["only"] or checks.names(), prints_each=not options["json"])
            findings = [finding for of_check in by_check.values() for finding in of_check]
            repaired = _repair(findings) if options["repair"] else []
            unrepaired = [finding for finding in findings if not finding.is_note and finding not in repaired]
            notes = sum(finding.is_note for finding in findings)
            seconds = time.monotonic() - began
            if not options["only"]:
                checks.record_run(
                    faults=len(unrepaired), notes=notes, repaired=len(repaired), seconds=seconds, actor=ACTOR
                )
        if options["json"]:
            self._print_json(by_check, repaired)
        else:
            for finding in repaired:
                self.stdout.write(f"repaired: {finding.object_id}")
        if unrepaired:
            failed_checks = sorted({finding.check for finding in unrepaired})
            raise CommandError(f"{len(unrepaired)} faults ({', '.join(failed_checks)})")
        if not options["json"]:
            self.stdout.write(f"everything holds ({seconds:.1f} s)")

    def _run_checks(self, names: Sequence[str], *, prints_each: bool) -> dict[str, list[Finding]]:
        by_check: dict[str, list[Finding]] = {}
        for name in names:
            by_check[name] = list(checks.run_check(name))
            if prints_each:
                self._print(name, by_check[name])
        return by_check

    def _print_json(self, by_check: dict[str, list[Finding]], repaired: list[Finding]) -> None:
        report = {name: [_serialize(finding, repaired) for finding in findings] for name, findings in by_check.items()}
        self.stdout.write(json.dumps(report, indent=2))

    def _print(self, name: str, findings: list[Finding]) -> None:
        faults = sum(not finding.is_note for finding in findings)
        verdict = f"{faults} faults" if faults else "OK"
        self.stdout.write(f"{name}: {verdict}")
        for finding in findings[:SHOWN_MAX]:
            self.stdout.write(f"  {'note: ' if finding.is_note else ''}{finding.object_id}: {finding.text}")
        if len(findings) > SHOWN_MAX:
            self.stdout.write(f"  … and {len(findings) - SHOWN_MAX} more")


def _repair(findings: list[Finding]) -> list[Finding]:
    repaired = []
    for finding in findings:
        if finding.drift and checks.repair(finding.drift, actor=ACTOR):
            repaired.append(finding)
    return repaired


def _serialize(finding: Finding, repaired: list[Finding]) -> dict[str, Any]:
    members = {name: getattr(finding, name) for name in ("check", "object_id", "text", "is_note")}
    return {**members, "repaired": finding in repaired}
