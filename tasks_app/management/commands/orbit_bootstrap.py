"""`manage.py orbit_bootstrap`: creates any missing application, namespace and queues, and issues a credential."""

from pathlib import Path
from typing import Any

from django.contrib.auth.models import User
from django.core.management.base import CommandError, CommandParser

from tasks_app.contract.declarations import printable_fault
from tasks_app.domain import audit
from tasks_app.domain.tenants.applications import APPLICATION_QUOTAS
from tasks_app.domain.tenants.bootstrap import BootstrapRequest, Superuser, bootstrap
from tasks_app.management import arguments
from tasks_app.management.base import ServerCommand
from tasks_app.management.secret_files import read_password, write_credential_file
from tasks_app.states import Action, Policy

ACTOR = audit.command("orbit_bootstrap")
NAMESPACE_SETTINGS = ("environment", "policy", "default_priority", "resource_limit", "weekly_limit")
USERNAME_LENGTH_MAX = 150


class Command(ServerCommand):
    help = (
        "Create an application, a namespace and its queues if they do not exist, and write a new credential "
        "to a file that only its owner can read. If the application or namespace exists and an option differs "
        "from its stored value, the command fails and changes nothing."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        add = parser.add_argument
        add("--application", required=True, metavar="A", help="name of the application (tenant)")
        add("--namespace", required=True, metavar="N", help="name of the namespace")
        add("--environment", required=True, metavar="LABEL", help="descriptive label, such as production")
        add(
            "--policy",
            type=arguments.policy,
            choices=Policy.values,
            help="priority policy (default: AGED)",
        )
        add("--default-priority", type=int, metavar="P", help="default task priority, STRICT only (default: 0)")
        add(
            "--resource-limit",
            type=arguments.limit,
            metavar="N",
            help="concurrent tasks per resource key (default: 1)",
        )
        add(
            "--app-max-unfinished",
            type=arguments.limit,
            metavar="N",
            help="application's limit of unfinished tasks (default: none)",
        )
        add(
            "--app-max-running",
            type=arguments.limit,
            metavar="N",
            help="application's limit of running tasks (default: none)",
        )
        add(
            "--app-start-rate",
            type=arguments.start_rate,
            metavar="STARTS/PERIOD",
            help="application's start rate limit (default: none)",
        )
        add("--weekly-limit", type=arguments.limit, metavar="N", help="total size allowed per requester and ISO week")
        add("--queue", action="append", default=[], metavar="Q", help="queue to create; can be repeated")
        add("--worker-access", action="store_true", help="allow workers to use the credential")
        add("--node-access", action="store_true", help="allow storage nodes to use the credential")
        add(
            "--actions",
            type=arguments.actions,
            metavar="A,B",
            help="actions to grant (default: tasks:* queues:* plans:* operations:*)",
        )
        add(
            "--queue-scope",
            action="append",
            metavar="Q",
            help="restrict the credential to this queue; can be repeated",
        )
        add("--expires-in", type=arguments.seconds, metavar="SECONDS", help="credential lifetime (default: no expiry)")
        add("--superuser", metavar="NAME", help="admin site superuser to create")
        add(
            "--superuser-password-file",
            type=arguments.path,
            metavar="F",
            help="file whose first line is the password",
        )
        add(
            "--output",
            required=True,
            type=arguments.path,
            metavar="FILE",
            help="file to write the credential to; must not exist",
        )

    def handle(self, *args: Any, **options: Any) -> None:
        request = _bootstrap_request(options)
        for warning in _likely_mistakes(request):
            self.stderr.write(f"warning: {warning}")
        with arguments.as_command_errors():
            members = write_credential_file(options["output"], lambda: bootstrap(request, actor=ACTOR), actor=ACTOR)
        self.stdout.write(
            f"application {request.application}, namespace {request.namespace} ({members['policy']}),"
            f" queues: {', '.join(sorted({*members['queues'], *request.queues})) or 'none yet'}\n"
            f"credential {members['credential_id']} → {options['output']} (mode 0600)"
        )


def _bootstrap_request(options: dict[str, Any]) -> BootstrapRequest:
    actions = list(options["actions"] or arguments.DEFAULT_ACTIONS)
    if options["worker_access"]:
        actions += arguments.WORKER_ACTIONS
    if options["node_access"]:
        actions += [Action.NODES_CONNECT.value]
    return BootstrapRequest(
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


def _likely_mistakes(request: BootstrapRequest) -> list[str]:
    mistakes = [
        f"--queue {name!r} is one queue with a comma in its name; repeat --queue to create several"
        for name in request.queues
        if "," in name
    ]
    if request.superuser is not None and request.superuser.password != request.superuser.password.strip():
        mistakes.append("the password begins or ends with a space, which must also be typed when logging in")
    return mistakes


def _superuser(name: str | None, password_file: Path | None) -> Superuser | None:
    if name is None and password_file is None:
        return None
    if name is None or password_file is None:
        raise CommandError("--superuser and --superuser-password-file must be used together")
    # The login form changes the name in the same way, so any other spelling could never log in.
    name = User.normalize_username(name.strip())
    if fault := printable_fault(name, length_max=USERNAME_LENGTH_MAX):
        raise CommandError(f"--superuser {fault}")
    return Superuser(name, read_password(password_file))
