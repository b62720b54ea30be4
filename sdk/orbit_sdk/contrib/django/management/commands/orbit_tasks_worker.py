"""`manage.py orbit_tasks_worker`: a further worker beside `manage.py orbit`, without the outbox."""

from orbit_sdk.contrib.django.management.commands import orbit


class Command(orbit.Command):
    help = "Work on the project's tasks until SIGTERM, then drain. What is enqueued is sent by `manage.py orbit`."
    relays = False
