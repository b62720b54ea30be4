"""`manage.py orbit_bootstrap`: an application, a namespace, queues and one credential, whatever of it is missing."""

from pathlib import Path
from typing import Any

from django.contrib.auth.models import User
from django.core.management.base import BaseCommand, CommandError, CommandParser

from tasks_app.domain import audit
from tasks_app.domain.tenants.applications import APPLICATION_QUOTAS
from tasks_app.domain.tenants.bootstrap import BootstrapOrder, Superuser, bootstrap
from tasks_app.management import arguments
from tasks_app.management.credential_files import write_credential_file
from tasks_app.management.password_files import read_password
from tasks_app.states import Action, Policy
from tasks_app.wire.printable import printable_fault

ACTOR = audit.command("orbit_bootstrap")
NAMESPACE_SETTINGS = ("environment", "policy", "default_priority", "resource_limit", "weekly_limit")
USERNAME_LENGTH_MAX = 150  # of Django's user model


class Command(BaseCommand):
    help = (
        "Make what is missing of an application, a namespace and its queues, and issue one credential into a file that "
        "only its owner can read. What exists with other values than those given is an error and is left as it is."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        add = parser.add_argument
        add("--application", required=True, metavar="A", help="name of the tenant")
        add("--namespace", required=True, metavar="N", help="name of its namespace")
        add("--environment", required=True, metavar="LABEL", help="for people, such as production")
        add("--policy", type=arguments.policy, choices=Policy.values, help="order of tasks, fixed for ever (AGED)")
        add("--default-priority", type=int, metavar="P", help="STRICT: where nothing else says one (0)")
        add("--resource-limit", type=arguments.limit, metavar="N", help="per resource key (1)")
        add("--app-max-unfinished", type=arguments.limit, metavar="N", help="no limit unless given")
        add("--app-max-running", type=arguments.limit, metavar="N", help="no limit unless given")
        add("--app-start-rate", type=arguments.start_rate, metavar="STARTS/PER_MS", help="no limit unless given")
        add("--weekly-limit", type=arguments.limit, metavar="N", help="operations of one requester in an ISO week")
        add("--queue", action="append", default=[], metavar="Q", help="a queue; may be repeated")
        add("--worker-access", action="store_true", help="the credential may run workers")
        add("--node-access", action="store_true", help="the credential may run storage nodes")
        add(
            "--actions",
            type=arguments.actions,
            metavar="A,B",
            help="in place of all of tasks:* queues:* plans:* operations:*",
        )
        add("--queue-scope", action="append", metavar="Q", help="confine the credential to this queue; may be repeated")
        add("--expires-in", type=arguments.seconds, metavar="SECONDS", help="never unless given")
        add("--superuser", metavar="NAME", help="a user of the admin site who may do everything")
        add("--superuser-password-file", type=arguments.path, metavar="F", help="its first line is the password")
        add(
            "--output",
            required=True,
            type=arguments.path,
            metavar="FILE",
            help="where the credential goes; must not exist",
        )

    def handle(self, *args: Any, **options: Any) -> None:
        order = _order(options)
        for warning in _likely_mistakes(order):
            self.stderr.write(f"warning: {warning}")
        with arguments.as_command_errors():
            made = write_credential_file(options["output"], lambda: bootstrap(order, actor=ACTOR), actor=ACTOR)
        self.stdout.write(
            f"application {order.application}, namespace {order.namespace} ({made['policy']}),"
            f" queues: {', '.join(made['queues']) or 'none yet'}\n"
            f"credential {made['credential_id']} → {options['output']} (mode 0600)"
        )


def _order(options: dict[str, Any]) -> BootstrapOrder:
    actions = list(options["actions"] or arguments.DEFAULT_ACTIONS)
    if options["worker_access"]:
        actions += [Action.WORKERS_CONNECT.value, Action.WORKERS_CONSUME.value]
    if options["node_access"]:
        actions += [Action.NODES_CONNECT.value]
    return BootstrapOrder(
        application=options["application"],
        application_quotas=arguments.given(options, APPLICATION_QUOTAS, prefix="app_"),
        namespace=options["namespace"],
        namespace_settings=arguments.given(options, NAMESPACE_SETTINGS),
        queues=options["queue"],
        actions=actions,
        queue_scope=options["queue_scope"],
        expires_in_seconds=options["expires_in"],
        superuser=_superuser(options["superuser"], options["superuser_password_file"]),
    )


def _likely_mistakes(order: BootstrapOrder) -> list[str]:
    """Values that are valid, but probably not what was meant."""
    mistakes = [
        f"--queue {name!r} is one queue with a comma in its name; repeat --queue to create several"
        for name in order.queues
        if "," in name
    ]
    if order.superuser is not None and order.superuser.password != order.superuser.password.strip():
        mistakes.append("the password begins or ends with a space, which must be typed at the login too")
    return mistakes


def _superuser(name: str | None, password_file: Path | None) -> Superuser | None:
    if name is None and password_file is None:
        return None
    if name is None or password_file is None:
        raise CommandError("--superuser and --superuser-password-file go together")
    # The login form changes the name in the same way, so any other spelling could never log in.
    name = User.normalize_username(name.strip())
    if fault := printable_fault(name, length_max=USERNAME_LENGTH_MAX):
        raise CommandError(f"--superuser {fault}")
    return Superuser(name, read_password(password_file))
