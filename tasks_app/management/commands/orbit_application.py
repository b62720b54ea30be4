"""`manage.py orbit_application show|set A`: shows or sets the quotas of an application."""

from typing import Any

from django.core.management.base import CommandParser

from tasks_app.databases.transactions import run_transaction
from tasks_app.domain import audit
from tasks_app.domain.tenants import applications
from tasks_app.domain.tenants.applications import APPLICATION_QUOTAS, limit_text
from tasks_app.management import arguments, tables
from tasks_app.management.base import ServerCommand

ACTOR = audit.command("orbit_application")


class Command(ServerCommand):
    help = "Show or set the quotas of an application."

    def add_arguments(self, parser: CommandParser) -> None:
        subparsers = parser.add_subparsers(dest="verb", required=True)
        show = subparsers.add_parser("show", help="show the quotas and their current usage")
        change = subparsers.add_parser(
            "set", help="set quotas; `none` removes a quota, and omitted quotas are unchanged"
        )
        for subparser in (show, change):
            subparser.add_argument("application", metavar="APPLICATION", help="name of the application")
            subparser.add_argument("--json", action="store_true", help="print a JSON object")
        change.add_argument("--max-unfinished", type=arguments.limit_or_none, metavar="N|none")
        change.add_argument("--max-running", type=arguments.limit_or_none, metavar="N|none")
        change.add_argument("--start-rate", type=arguments.start_rate_or_none, metavar="STARTS/PERIOD|none")

    def handle(self, *args: Any, **options: Any) -> None:
        name = options["application"]
        with arguments.as_command_errors():
            if options["verb"] == "set":
                quotas = arguments.limits_given(options, APPLICATION_QUOTAS)
                run_transaction(
                    lambda tx: applications.set_application_quotas(tx, applications.find(name).pk, quotas, actor=ACTOR)
                )
            found = applications.find(name)
        namespaces = list(found.namespaces.order_by("name").values_list("name", flat=True))
        if options["json"]:
            names = ("application_id", "name", *APPLICATION_QUOTAS, "unfinished", "running", "created_at")
            members = {column: getattr(found, column) for column in names}
            if found.start_rate is not None:
                members["start_rate"] = {"starts": found.start_rate_starts, "per_ms": found.start_rate_per_ms}
            self.stdout.write(tables.as_json({**members, "namespaces": namespaces}))
        else:
            rows = [
                ("application_id", found.application_id),
                ("created_at", tables.timestamp(found.created_at)),
                ("namespaces", ", ".join(namespaces) or None),
                ("max_unfinished", f"{limit_text(found.max_unfinished)} ({found.unfinished} unfinished now)"),
                ("max_running", f"{limit_text(found.max_running)} ({found.running} reserved or running now)"),
                ("start_rate", limit_text(found.start_rate)),
            ]
            self.stdout.write(tables.table((f"application {found.name}", ""), rows))
