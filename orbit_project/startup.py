"""Runs a management command without collecting garbage while it loads.

Modules and classes last as long as the process. Frozen, they are skipped by every collection, including those at exit.
"""

import gc

from django.core.management import BaseCommand, ManagementUtility

GC_THRESHOLD = 10_000  # With the default, migrations spend much of their time in the collector.


class CommandLine(ManagementUtility):
    def execute(self) -> None:
        gc.disable()
        super().execute()

    def fetch_command(self, subcommand: str) -> BaseCommand:
        """Django calls this after loading the apps, just before it runs the command."""
        command = super().fetch_command(subcommand)
        gc.freeze()
        gc.set_threshold(GC_THRESHOLD)
        gc.enable()
        return command
