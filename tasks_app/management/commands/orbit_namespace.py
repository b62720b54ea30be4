"""`manage.py orbit_namespace show|set|set-policy A N`: the limits and the priority policy of a namespace."""

from typing import Any

from django.core.management.base import CommandParser

from tasks_app.domain import audit
from tasks_app.domain.tenants import applications
from tasks_app.domain.tenants.applications import NAMESPACE_LIMITS, limit_text
from tasks_app.domain.upkeep.policy_change import change_policy
from tasks_app.management import arguments, tables
from tasks_app.management.base import ServerCommand
from tasks_app.states import Policy

ACTOR = audit.command("orbit_namespace")


class Command(ServerCommand):
    help = "Show or set the limits and the priority policy of a namespace."

    def add_arguments(self, parser: CommandParser) -> None:
        subparsers = parser.add_subparsers(dest="verb", required=True)
        show = subparsers.add_parser("show", help="show the priority policy and the limits")
        change = subparsers.add_parser("set", help="set limits; omitted limits are unchanged")
        policy = subparsers.add_parser("set-policy", help="change the priority policy while all servers are stopped")
        for subparser in (show, change, policy):
            subparser.add_argument("application", metavar="APPLICATION", help="name of the application")
            subparser.add_argument("namespace", metavar="NAMESPACE", help="name of the namespace")
            subparser.add_argument("--json", action="store_true", help="print a JSON object")
        policy.add_argument("policy", type=arguments.policy, choices=Policy.values, help="the new policy")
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
            elif options["verb"] == "set-policy":
                change_policy(applications.find_namespace(*names).pk, Policy(options["policy"]), actor=ACTOR)
            found = applications.find_namespace(*names)
        members = {name: getattr(found, name) for name in ("namespace_id", "name", "policy", *NAMESPACE_LIMITS)}
        rows = [(name, limit_text(value)) for name, value in members.items() if name != "name"]
        heading = (f"namespace {found.name}", "")
        self.stdout.write(tables.as_json(members) if options["json"] else tables.table(heading, rows))
        if options["verb"] == "set-policy" and not options["json"]:
            self.stdout.write(f'Set OPTIONS["POLICY"], and "policy" in any credentials files, to "{found.policy}".')
