"""`manage.py orbit_tasks_worker`: like `manage.py orbit`, but it never starts a server."""

from orbit_sdk.contrib.django.management.commands import orbit


class Command(orbit.Command):
    help = "Relay the outbox and run the project's tasks. On SIGTERM, drain and exit."
    starts_node = False
