"""`python -m depot.phases PHASE`: what the project does around an upgrade. The phases share `results.json`."""

import json
import sys
import time
from pathlib import Path

import django
from django.db import connection, transaction

django.setup()

from depot import tasks  # noqa: E402
from orbit_sdk import Debounce, OrbitClient  # noqa: E402
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry  # noqa: E402

SAVED = Path("results.json")
SECONDS = 90.0
EFFECTS_BEFORE = [
    *("welcome", "item 0", "item 1", "invoice", "in a step", "packed", "declined", "alert", "stock reserved"),
    *("left", "right", "tea sent"),
]
EFFECTS_AFTER = ["shipped", "reviewed", "tea newest", "coffee newest"]
YEARLY = "0 3 1 1 *"
orbit = OrbitClient.from_env()


def wait_until(condition):
    deadline = time.monotonic() + SECONDS
    while not condition():
        assert time.monotonic() < deadline, (effects(), unfinished())
        time.sleep(0.1)


def effects():
    return sorted(tasks.EFFECTS.read_text().splitlines()) if tasks.EFFECTS.exists() else []


def unfinished():
    return [task.state for task in orbit.list_tasks() if task.state not in ("SUCCEEDED", "FAILED", "CANCELED")]


def is_delivered():
    return not any(model.objects.filter(state="PENDING").exists() for model in (OutboxEntry, OutboxCommand))


def schedules():
    return sorted(plan.name.rpartition(":")[2] for plan in orbit.list_plans())


def result_of(name):
    return getattr(tasks, name).get_result(json.loads(SAVED.read_text())[name])


def leave_workflows():
    """Runs with the release's worker."""
    SAVED.write_text(json.dumps({name: getattr(tasks, name).enqueue().id for name in ("fulfil", "review", "abandon")}))
    tasks.reindex.enqueue("tea", "sent")
    for name in ("deleted", "deleted-later"):
        tasks.send.set_schedule(name, YEARLY, args=[name])
    wait_until(lambda: effects() == sorted(EFFECTS_BEFORE) and is_delivered() and unfinished() == ["SCHEDULED"] * 3)


def leave_outbox_rows():
    """Runs without a worker or a relay."""
    approved, abandoned = result_of("fulfil"), result_of("abandon")
    with transaction.atomic():
        approved.signal("approved", "ada")
        abandoned.cancel()
        tasks.send.enqueue("canceled unsent").cancel()
        keyed = tasks.reindex.using(key=lambda product, title: title)  # With keys, the IDs are not in the calls' order.
        keyed.enqueue_many([(("tea", title), {}) for title in ("oldest", "older", "newest")])
        tasks.reindex.using(debounce=Debounce("coffee", wait=3600)).enqueue("coffee", "older")
        tasks.send.set_schedule("added", YEARLY, args=["added"])
        tasks.send.delete_schedule("deleted")
    assert set(OutboxCommand.objects.values_list("action", flat=True)) == {"SIGNAL", "CANCEL", "SCHEDULE"}
    assert connection.vendor == "sqlite" or OutboxEntry.objects.exclude(position=None).exists()


def add_newer_rows():
    """Runs after the upgrade, before the worker. Its changes must win over those of the release."""
    tasks.reindex.enqueue("coffee", "newest")
    tasks.send.delete_schedule("deleted-later")


def check_tasks():
    """Runs with the current worker."""
    result_of("review").signal("approved", "bob")
    assert [result_of(name).wait(timeout=SECONDS).return_value for name in ("fulfil", "review")] == ["ada", "bob"]
    wait_until(lambda: is_delivered() and not unfinished())
    assert effects() == sorted(EFFECTS_BEFORE + EFFECTS_AFTER), effects()
    assert result_of("abandon").status == "FAILED"
    assert schedules() == ["added"], schedules()


if __name__ == "__main__":
    globals()[sys.argv[1]]()
