"""`manage.py orbit_operator`: manages the application restrictions and two-factor authentication of admin users."""

import io
from typing import Any

import qrcode
from django.contrib.auth import get_user_model
from django.core.management.base import CommandError, CommandParser

from tasks_app.domain import audit
from tasks_app.domain.operators import rights, second_factors
from tasks_app.domain.tenants import applications
from tasks_app.management import arguments, tables
from tasks_app.management.base import ServerCommand
from tasks_app.management.secret_files import write_secret_file
from tasks_app.models import Application

ACTOR = audit.command("orbit_operator")


class Command(ServerCommand):
    help = (
        "Restrict admin site users to specific applications, so that they cannot view or change any others, "
        "and enable or disable two-factor authentication."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        subparsers = parser.add_subparsers(dest="verb", required=True)
        subparsers.add_parser("list", help="list all users and the applications they are restricted to")
        restrict = subparsers.add_parser(
            "tie", help="restrict a user to these applications, replacing the previous list"
        )
        unrestrict = subparsers.add_parser(
            "untie", help="remove the restriction, so that the user sees all applications"
        )
        enable_2fa = subparsers.add_parser("second-factor", help="require a one-time code at login")
        disable_2fa = subparsers.add_parser(
            "no-second-factor", help="stop requiring a one-time code, for example after an authenticator is lost"
        )
        enable_2fa.add_argument(
            "--output",
            required=True,
            type=arguments.path,
            metavar="FILE",
            help="file to write the secret to; must not exist",
        )
        for subparser in (restrict, unrestrict, enable_2fa, disable_2fa):
            subparser.add_argument("user", metavar="USER", help="name of the user")
        restrict.add_argument(
            "--application",
            action="append",
            required=True,
            metavar="A",
            help="name of an application; can be repeated",
        )

    def handle(self, *args: Any, **options: Any) -> None:
        with arguments.as_command_errors():
            self.stdout.write(_table() if options["verb"] == "list" else _change(options))


def _change(options: dict[str, Any]) -> str:
    user = get_user_model().objects.filter(username=options["user"]).first()
    if user is None:
        raise CommandError(f"no such user: {options['user']}")
    if options["verb"] == "second-factor":
        write_secret_file(
            options["output"],
            lambda: _for_authenticator(*second_factors.enable(user, actor=ACTOR)),
            undo=lambda: second_factors.disable(user, actor=ACTOR),
            undone=f"{user.get_username()} has no second factor now",
        )
        return f"{user.get_username()}: authenticator secret → {options['output']} (mode 0600)"
    if options["verb"] == "no-second-factor":
        had_one = second_factors.disable(user, actor=ACTOR)
        return f"{user.get_username()}: two-factor authentication {'disabled' if had_one else 'was not enabled'}"
    names = options.get("application") or []
    application_ids = frozenset(applications.find(name).application_id for name in names)
    rights.restrict_to_applications(user.pk, user.get_username(), application_ids, actor=ACTOR)
    return f"{user.get_username()}: {', '.join(sorted(names)) or 'every application'}"


def _for_authenticator(url: str, recovery_codes: list[str]) -> str:
    qr_text = io.StringIO()
    code = qrcode.QRCode()
    code.add_data(url)
    code.print_ascii(out=qr_text, invert=True)
    recovery_text = "\n".join(recovery_codes)
    return f"{qr_text.getvalue()}\n{url}\n\nRecovery codes (each works once):\n{recovery_text}\n"


def _table() -> str:
    names = dict(Application.objects.values_list("application_id", "name"))
    rows = []
    for user in get_user_model().objects.filter(is_staff=True).order_by("username"):
        allowed_ids = rights.application_ids_of(user.pk)
        if allowed_ids is None:
            applications_text = "every application"
        else:
            applications_text = ", ".join(
                sorted(names.get(application_id, application_id) for application_id in allowed_ids)
            )
        rows.append((user.get_username(), applications_text))
    return tables.table(("user", "applications"), rows)
