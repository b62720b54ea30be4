"""`manage.py orbit_namespace show|set A N`: the limits of a namespace that may change while it is in use."""

from typing import Any

from django.core.management.base import BaseCommand, CommandParser

from tasks_app.domain import audit
from tasks_app.domain.tenants import applications
from tasks_app.domain.tenants.applications import NAMESPACE_LIMITS, limit_text
from tasks_app.management import arguments, tables

ACTOR = audit.command("orbit_namespace")


class Command(BaseCommand):
    help = "Show or set the limits of a namespace."

    def add_arguments(self, parser: CommandParser) -> None:
        subparsers = parser.add_subparsers(dest="verb", required=True)
        show = subparsers.add_parser("show", help="show the priority policy and the limits")
        change = subparsers.add_parser("set", help="set limits; omitted limits are unchanged")
        for subparser in (show, change):
            subparser.add_argument("application", metavar="APPLICATION", help="name of the application")
            subparser.add_argument("namespace", metavar="NAMESPACE", help="name of the namespace")
            subparser.add_argument("--json", action="store_true", help="print a JSON object")
        change.add_argument(
            "--resource-limit",
            type=arguments.limit,
            metavar="N",
            help="maximum concurrent tasks per resource key",
        )
        change.add_argument("--weekly-limit", type=arguments.limit_or_none, metavar="N|none")
        change.add_argument(
            "--max-plans",
            type=arguments.limit_or_none,
            metavar="N|none",
            help="maximum number of plans that are not paused",
        )

    def handle(self, *args: Any, **options: Any) -> None:
        names = options["application"], options["namespace"]
        with arguments.as_command_errors():
            if options["verb"] == "set":
                limits = arguments.limits_given(options, NAMESPACE_LIMITS)
                applications.set_namespace_limits(applications.find_namespace(*names).pk, limits, actor=ACTOR)
            found = applications.find_namespace(*names)
        members = {name: getattr(found, name) for name in ("namespace_id", "name", "policy", *NAMESPACE_LIMITS)}
        rows = [(name, limit_text(value)) for name, value in members.items() if name != "name"]
        heading = (f"namespace {found.name}", "")
        self.stdout.write(tables.as_json(members) if options["json"] else tables.table(heading, rows))
