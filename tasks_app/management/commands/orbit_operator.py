"""`manage.py orbit_operator`: whose rows a user of the operators' site sees, and their second factor."""

import io
from typing import Any

import qrcode
from django.contrib.auth import get_user_model
from django.core.management.base import BaseCommand, CommandError, CommandParser

from tasks_app.domain import audit
from tasks_app.domain.operators import rights, second_factors
from tasks_app.domain.tenants import applications
from tasks_app.management import arguments, tables
from tasks_app.management.credential_files import write_secret_file
from tasks_app.models import Application

ACTOR = audit.command("orbit_operator")


class Command(BaseCommand):
    help = (
        "Tie users of the operators' site to applications: they see and touch nothing of the others. Give them a "
        "second factor, or take it."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        verbs = parser.add_subparsers(dest="verb", required=True)
        verbs.add_parser("list", help="every user and the applications they are tied to")
        tie = verbs.add_parser("tie", help="to exactly these applications, in place of those before")
        untie = verbs.add_parser("untie", help="from all: they see every tenant")
        give = verbs.add_parser("second-factor", help="from now on the login asks for a one-time code as well")
        take = verbs.add_parser("no-second-factor", help="the password is enough again, as for a lost authenticator")
        give.add_argument(
            "--output", required=True, type=arguments.path, metavar="FILE", help="where the secret goes; must not exist"
        )
        for verb in (tie, untie, give, take):
            verb.add_argument("user", metavar="USER", help="name of the user")
        tie.add_argument("--application", action="append", required=True, metavar="A", help="may be repeated")

    def handle(self, *args: Any, **options: Any) -> None:
        self.stdout.write(_table() if options["verb"] == "list" else _change(options))


def _change(options: dict[str, Any]) -> str:
    """Changes one user; returns what holds for them now."""
    user = get_user_model().objects.filter(username=options["user"]).first()
    if user is None:
        raise CommandError(f"no such user: {options['user']}")
    if options["verb"] == "second-factor":
        write_secret_file(
            options["output"],
            lambda: _for_authenticator(*second_factors.give(user, actor=ACTOR)),
            undo=lambda: second_factors.take(user, actor=ACTOR),
            undone=f"{user.get_username()} has no second factor now",
        )
        return f"{user.get_username()}: for their authenticator → {options['output']} (mode 0600)"
    if options["verb"] == "no-second-factor":
        had_one = second_factors.take(user, actor=ACTOR)
        return f"{user.get_username()}: {'the password is enough' if had_one else 'there was none'}"
    names = options.get("application") or []
    with arguments.as_command_errors():
        wanted = frozenset(applications.find(name).application_id for name in names)
        rights.tie(user.pk, user.get_username(), wanted, actor=ACTOR)
    return f"{user.get_username()}: {', '.join(sorted(names)) or 'every application'}"


def _for_authenticator(url: str, spare_codes: list[str]) -> str:
    """A QR code for the terminal, the same as text, and the spare codes."""
    drawn = io.StringIO()
    code = qrcode.QRCode()
    code.add_data(url)
    code.print_ascii(out=drawn, invert=True)
    spare = "\n".join(spare_codes)
    return f"{drawn.getvalue()}\n{url}\n\nSpare codes, each good once:\n{spare}\n"


def _table() -> str:
    names = dict(Application.objects.values_list("application_id", "name"))
    rows = []
    for user in get_user_model().objects.filter(is_staff=True).order_by("username"):
        tied = rights.application_ids_of(user.pk)
        shown = "every application" if tied is None else ", ".join(sorted(names.get(one, one) for one in tied))
        rows.append((user.get_username(), shown))
    return tables.table(("user", "applications"), rows)
