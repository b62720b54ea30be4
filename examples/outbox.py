"""Commit an order and its task in one transaction, then relay the committed tasks to Orbit.

    export ORBIT_URL=http://127.0.0.1:8080 ORBIT_CREDENTIALS_FILE=var/demo.credentials.json
    .venv/bin/python examples/outbox.py

The application uses its own SQLite file. One order is rolled back and one response from Orbit is lost. Each committed
order still produces exactly one task, and the rolled-back order produces none.
"""

import secrets
import signal
import tempfile
from typing import Any

import django
from django.conf import settings
from django.core.management import call_command
from django.db import transaction
from django.utils import timezone

from orbit_sdk import ConnectionLost, OrbitClient, SubmitTask

SCENE_SECONDS = 25
ORDERS = 3


def main() -> None:
    signal.alarm(SCENE_SECONDS)
    with tempfile.TemporaryDirectory() as folder:
        # A real project has these in its settings.
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{folder}/business.sqlite3"}
        settings.configure(INSTALLED_APPS=["orbit_sdk.contrib.django"], DATABASES={"default": database}, USE_TZ=True)
        django.setup()
        call_command("migrate", verbosity=0)
        play()


def play() -> None:
    # Modules with models can be imported only once Django is set up.
    from orbit_sdk.contrib.django import outbox
    from orbit_sdk.contrib.django.models import OutboxEntry
    from orbit_sdk.contrib.django.relay import Relay

    run = secrets.token_hex(4)
    with OrbitClient.from_env() as orbit:
        queue = orbit.create_queue(f"outbox-{run}").queue_id

        def place_order(number: int) -> None:
            """A real project would write its own data here, in the same transaction as the task."""
            with transaction.atomic():
                task = SubmitTask(queue=queue, handler="invoice.render", payload={"order": number})
                outbox.submit(f"order-{run}-{number}/invoice", task)
                if number == ORDERS:
                    raise PaymentRefused

        for number in range(ORDERS):
            place_order(number)
        try:
            place_order(ORDERS)
        except PaymentRefused:
            print(f"committed={ORDERS} rolled_back=1")

        # The first request succeeds but its response is lost, so the outbox entries stay unchanged.
        first = Relay(LosesOneAnswer(orbit)).run_once()
        assert (first.sent, first.later) == (0, ORDERS)
        OutboxEntry.objects.update(next_attempt_at=timezone.now())
        second = Relay(orbit).run_once()
        tasks = list(orbit.list_tasks(queue=queue))
        entries = set(OutboxEntry.objects.values_list("task_id", flat=True))

    assert second.sent == ORDERS
    assert len(tasks) == ORDERS
    assert entries == {task.task_id for task in tasks}
    print(f"lost_answers=1 sent={second.sent} tasks={len(tasks)} doubled=0")


class PaymentRefused(Exception):
    """Causes the last order to be rolled back."""


class LosesOneAnswer:
    """A client whose connection breaks after it has sent the request."""

    def __init__(self, orbit: Any) -> None:
        self._orbit = orbit
        self.credentials = orbit.credentials

    def call(self, request: Any) -> Any:
        self._orbit.call(request)
        raise ConnectionLost("the answer was lost")


if __name__ == "__main__":
    main()
