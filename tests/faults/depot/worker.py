"""`manage.py orbit`, whose child processes do their imports before they take a task.

A child that loses a lease while it loads its first task is killed. With the run's short leases and busy processors,
that could happen to one child after another.
"""

import sys
from importlib import import_module

import django
from django.core.management import execute_from_command_line

if __name__ == "__main__":
    execute_from_command_line(["manage.py", "orbit", *sys.argv[1:]])
elif __name__ == "__mp_main__":
    django.setup()
    for module in ("tests.faults.depot.tasks", "orbit_sdk.contrib.celery.worker.execution"):
        import_module(module)
