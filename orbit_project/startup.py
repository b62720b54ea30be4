"""Runs a management command from the command line.

Garbage collection is off while Django loads, because the modules and classes that it creates last as long as the
process. They are then frozen (`gc.freeze`), so that every later collection skips them, including those at exit.
"""

import gc

from django.core.management import BaseCommand, CommandError, ManagementUtility
from django.db import InterfaceError, OperationalError

from tasks_app.contract.driver_errors import database_errors_in_one_line

GC_THRESHOLD = 10_000  # With the default, migrations spend much of their time in the collector.


class CommandLine(ManagementUtility):
    def execute(self) -> None:
        gc.disable()
        super().execute()

    def fetch_command(self, subcommand: str) -> BaseCommand:
        command = super().fetch_command(subcommand)
        if subcommand != "shell":  # It runs the user's own code, which needs its traceback.
            in_one_line = database_errors_in_one_line(CommandError, OperationalError, InterfaceError)
            command.execute = in_one_line(command.execute)  # type: ignore[method-assign]
        gc.freeze()
        gc.set_threshold(GC_THRESHOLD)
        gc.enable()
        return command
