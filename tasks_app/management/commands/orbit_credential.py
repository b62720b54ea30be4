"""`manage.py orbit_credential issue|list|revoke|rotate`: each token is written once, to an owner-only file."""

import sys
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any

from django.core.management.base import CommandError, CommandParser

from tasks_app.databases.transactions import Tx, reading, run_transaction
from tasks_app.domain import audit
from tasks_app.domain.tenants import credentials, projects
from tasks_app.domain.tenants.applications import find_namespace
from tasks_app.domain.tenants.credentials import Expiry, issue_for_file, revoke_credential, rotate_credential
from tasks_app.ids import is_id
from tasks_app.instants import to_datetime
from tasks_app.management import arguments, tables
from tasks_app.management.base import ServerCommand
from tasks_app.management.secret_files import write_credential_file
from tasks_app.models import Credential

ACTOR = audit.command("orbit_credential")
HEADINGS = ("CREDENTIAL", "TOKEN", "APPLICATION", "NAMESPACE", "STATUS", "EXPIRES", "LAST USED", "QUEUES", "ACTIONS")
PROJECT_WARNING = (
    "Warning: a Django project derives this token from its SECRET_KEY, and cannot use another one. When the token "
    "stops working, `manage.py orbit` exits. To give the project a new token, deploy a new SECRET_KEY."
)


class Command(ServerCommand):
    help = (
        "Issue, list, revoke and rotate credentials. Tokens are never printed: each is written once to the "
        "--output file."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        subparsers = parser.add_subparsers(dest="verb", required=True)
        issue = subparsers.add_parser("issue", help="issue a new credential")
        issue.add_argument("--application", required=True, metavar="A")
        issue.add_argument("--namespace", required=True, metavar="N")
        issue.add_argument(
            "--queue-scope",
            action="append",
            metavar="Q",
            help="restrict the credential to this queue; can be repeated",
        )
        issue.add_argument(
            "--actions",
            type=arguments.actions,
            metavar="A,B",
            help="actions to grant (default: tasks:* queues:* plans:* operations:*)",
        )
        issue.add_argument("--worker-access", action="store_true", help="allow workers to use the credential")
        issue.add_argument(
            "--expires-in", type=arguments.seconds, metavar="S", help="credential lifetime (default: no expiry)"
        )
        listing = subparsers.add_parser("list", help="list all credentials, without their tokens")
        listing.add_argument("--application", metavar="A")
        listing.add_argument("--namespace", metavar="N")
        listing.add_argument("--json", action="store_true", help="print a JSON array")
        revoke = subparsers.add_parser(
            "revoke", help="revoke a credential immediately; its workers are disconnected within 5 seconds"
        )
        revoke.add_argument("credential_id", metavar="ID")
        revoke.add_argument("--reason", help="reason to record in the audit log")
        rotate = subparsers.add_parser(
            "rotate", help="replace a credential with a new one that has the same permissions"
        )
        rotate.add_argument("credential_id", metavar="ID")
        rotate.add_argument(
            "--overlap",
            required=True,
            type=arguments.overlap_seconds,
            metavar="S",
            help="how long the old credential remains valid",
        )
        expiry = rotate.add_mutually_exclusive_group()
        expiry.add_argument(
            "--expires-in",
            type=arguments.seconds,
            metavar="S",
            default=Expiry.KEPT,
            help="lifetime of the new credential (default: keep the original expiry time)",
        )
        expiry.add_argument(
            "--never-expires",
            dest="expires_in",
            action="store_const",
            const=Expiry.NEVER,
            help="issue the new credential without an expiry time",
        )
        for subcommand in (issue, rotate):
            subcommand.add_argument(
                "--output",
                required=True,
                type=arguments.path,
                metavar="FILE",
                help="file to write the credential to, with mode 0600; must not exist",
            )

    def handle(self, *args: Any, **options: Any) -> None:
        subcommand = {"issue": _issue, "list": _list, "revoke": _revoke, "rotate": _rotate}[options["verb"]]
        with arguments.as_command_errors():
            if options["verb"] == "revoke" and _is_in_use_by_project(options["credential_id"]):
                self._confirm_lockout()
            self.stdout.write(subcommand(options))

    def _confirm_lockout(self) -> None:
        """Asks only at a terminal, because a script that blocks a leaked key must not be held up."""
        self.stderr.write(PROJECT_WARNING)
        if sys.stdin.isatty():
            self.stderr.write("This cannot be undone. Type 'yes' to revoke the credential:")
            if sys.stdin.readline().strip() != "yes":
                raise CommandError("the credential was not revoked")


def _is_in_use_by_project(credential_id: str) -> bool:
    credential = Credential.objects.filter(pk=credential_id).first() if is_id(credential_id) else None
    return credential is not None and projects.is_in_use_by_project(credential)


def _issue(options: dict[str, Any]) -> str:
    def issue(tx: Tx) -> dict[str, Any]:
        namespace = find_namespace(options["application"], options["namespace"])
        actions = options["actions"] or arguments.DEFAULT_ACTIONS
        if options["worker_access"]:
            actions = (*actions, *(action for action in arguments.WORKER_ACTIONS if action not in actions))
        return issue_for_file(tx, namespace, actions, options["queue_scope"], options["expires_in"], actor=ACTOR)

    return _write(options["output"], issue)


def _list(options: dict[str, Any]) -> str:
    matching = Credential.objects.select_related("namespace__application").prefetch_related("queue_scope__queue")
    for option, column in (("application", "namespace__application__name"), ("namespace", "namespace__name")):
        if options[option] is not None:
            matching = matching.filter(**{column: options[option]})
    with reading() as tx:
        descriptions = [
            _serialize(credential, to_datetime(tx.now_us)) for credential in matching.order_by("credential_id")
        ]
    if options["json"]:
        return tables.as_json(descriptions)
    return tables.table(HEADINGS, [_row(credential) for credential in descriptions])


def _revoke(options: dict[str, Any]) -> str:
    credential_id = options["credential_id"]
    is_newly_revoked = run_transaction(
        lambda tx: revoke_credential(tx, credential_id, actor=ACTOR, reason=options["reason"])
    )
    return f"credential {credential_id} {'is revoked' if is_newly_revoked else 'was already revoked'}"


def _rotate(options: dict[str, Any]) -> str:
    credential_id, overlap, expires_in = options["credential_id"], options["overlap"], options["expires_in"]
    namespace, queues = credentials.scope_of(credential_id)

    def rotate(tx: Tx) -> dict[str, Any]:
        issued = rotate_credential(
            tx, credential_id, overlap_seconds=overlap, expires_in_seconds=expires_in, actor=ACTOR
        )
        return credentials.file_members(namespace, queues, issued)

    return f"{_write(options['output'], rotate)}\ncredential {credential_id} expires within {overlap} s"


def _write(path: Path, issue: Callable[[Tx], dict[str, Any]]) -> str:
    members = write_credential_file(path, lambda: run_transaction(issue), actor=ACTOR)
    return f"credential {members['credential_id']} → {path} (mode 0600)"


def _serialize(credential: Credential, now: datetime) -> dict[str, Any]:
    columns = ("created_at", "expires_at", "revoked_at", "last_used_at", "rotated_to")
    queues = None
    if not credential.all_queues:
        queues = sorted(scoped.queue.name for scoped in credential.queue_scope.all())
    return {
        "credential_id": credential.credential_id,
        "token_prefix": credential.token_prefix,
        "application": credential.namespace.application.name,
        "namespace": credential.namespace.name,
        "actions": credential.actions.split(),
        "queues": queues,
        "status": _status(credential, now),
        **{name: getattr(credential, name) for name in columns},
    }


def _status(credential: Credential, now: datetime) -> str:
    if credential.revoked_at is not None:
        return "revoked"
    if credential.expires_at is not None and credential.expires_at <= now:
        return "expired"
    return "active"


def _row(credential: dict[str, Any]) -> tuple[str, ...]:
    return (
        credential["credential_id"],
        f"{credential['token_prefix']}…",
        credential["application"],
        credential["namespace"],
        credential["status"] + (f", rotated to {credential['rotated_to']}" if credential["rotated_to"] else ""),
        tables.timestamp(credential["expires_at"]),
        tables.timestamp(credential["last_used_at"]),
        "all" if credential["queues"] is None else ", ".join(credential["queues"]),
        " ".join(credential["actions"]),
    )
