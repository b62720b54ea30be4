"""A Django project with an outbox, which the tests run as a process: `relay_program crash QUEUE_ID` or `idle`."""

import itertools
import json
import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import django
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction
from django.utils import timezone

from orbit_project.config.database_urls import parse_database_url
from orbit_sdk import OrbitClient, SubmitTask

ENTRIES = 3  # two requests of at most two


def set_up(url: str) -> None:
    """With Django's own database backends."""
    place = parse_database_url(url)
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": place.name}
    if place.engine != "sqlite":
        database |= {"ENGINE": f"django.db.backends.{place.engine}", "HOST": place.host, "PORT": place.port or ""}
        database |= {"USER": place.user, "PASSWORD": place.password, "OPTIONS": dict(place.options)}
    settings.configure(INSTALLED_APPS=["orbit_sdk.contrib.django"], DATABASES={"default": database}, USE_TZ=True)
    django.setup()
    call_command("migrate", verbosity=0)


def crash_everywhere(queue: str) -> None:
    """Kills a relay at each place of its work in turn, over new entries each time. A last one sends what is left."""
    from orbit_sdk.contrib.django import outbox
    from orbit_sdk.contrib.django.models import OutboxEntry
    from orbit_sdk.contrib.django.relay import Relay

    client = OrbitClient.from_env()  # used by the children only

    @transaction.atomic
    def write(name: object, *, dies: bool = False) -> None:
        for number in range(ENTRIES):
            outbox.submit(f"{queue}-{name}-{number}", SubmitTask(queue=queue, handler="h", payload=number))
        if dies:
            os.kill(os.getpid(), signal.SIGKILL)

    def relay(dies_at: int) -> None:
        places = itertools.count(1)

        def mortal(function: Callable[..., Any], *args: Any) -> Any:
            """Each statement and each request has two places: before it, and after it."""
            if next(places) == dies_at:
                os.kill(os.getpid(), signal.SIGKILL)
            result = function(*args)
            if next(places) == dies_at:
                os.kill(os.getpid(), signal.SIGKILL)
            return result

        call = client.call
        client.call = lambda request: mortal(call, request)
        with connection.execute_wrapper(mortal):
            while Relay(client, batch=2).run_once().seen:
                pass

    assert is_killed(lambda: write("never-committed", dies=True))
    for place in itertools.count(1):
        write(place)
        if not is_killed(relay, place):
            break
        OutboxEntry.objects.update(next_attempt_at=timezone.now() + timedelta(days=1))
    OutboxEntry.objects.update(next_attempt_at=timezone.now())
    assert not is_killed(relay, 0)
    print(json.dumps({"deaths": place - 1, "entries": list(OutboxEntry.objects.values_list("task_id", "state"))}))


def is_killed(work: Callable[..., None], *args: Any) -> bool:
    """Runs it in a process of its own."""
    connection.close()
    child = multiprocessing.get_context("fork").Process(target=work, args=args)
    child.start()
    child.join()
    assert child.exitcode in (0, -signal.SIGKILL)
    return child.exitcode != 0


if __name__ == "__main__":
    set_up(os.environ["BUSINESS_DATABASE_URL"])
    if sys.argv[1] == "crash":
        crash_everywhere(sys.argv[2])
    else:
        threading.Thread(target=threading.Event().wait, daemon=True).start()  # as error trackers and tracers have one
        call_command("orbit_outbox_relay")
