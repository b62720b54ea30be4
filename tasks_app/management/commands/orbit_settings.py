"""`manage.py orbit_settings [--json]`: every setting, its effective value and its source."""

from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandParser

from tasks_app.management import tables

HEADINGS = ("NAME", "VALUE", "SOURCE", "DEFAULT", "UNIT", "RANGE")


class Command(BaseCommand):
    help = "Show every setting: name, value (secrets hidden), source, default, unit, range."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--json", action="store_true", help="print a JSON array")

    def handle(self, *args: Any, **options: Any) -> None:
        lines = settings.ORBIT.describe()
        rows = [[line[heading.lower()] for heading in HEADINGS] for line in lines]
        self.stdout.write(tables.as_json(lines) if options["json"] else tables.table(HEADINGS, rows))
