"""`manage.py orbit_tasks_worker`: `manage.py orbit` without the development node."""

from orbit_sdk.contrib.django.management.commands import orbit


class Command(orbit.Command):
    help = "Send the outbox and run the project's tasks until SIGTERM, then drain."
    starts_node = False
