"""`python -m events.phases PHASE`: what the project's web processes do during and after the deploy."""

import sys
import time
from datetime import timedelta

import django

django.setup()

from django.db import transaction  # noqa: E402
from django.utils import timezone  # noqa: E402

from events import tasks  # noqa: E402
from orbit_sdk.contrib.django.models import FeedPosition, OutboxCommand, OutboxEntry  # noqa: E402

SECONDS = 90.0


def wait_until(condition):
    deadline = time.monotonic() + SECONDS
    while not condition():
        states = list(OutboxEntry.objects.exclude(state="SENT").values_list("state", "error_message"))
        assert time.monotonic() < deadline, (states, list(OutboxCommand.objects.values()))
        time.sleep(0.1)


def delayed_call():
    return tasks.apply.using(key="delayed", run_after=timezone.now() + timedelta(days=1)).enqueue(-1, "delayed")


def before():
    tasks.apply.enqueue(0, "first").wait(timeout=SECONDS)


def during():
    """Only the old instance sends the outbox, and only its worker has the queue `old`."""
    wait_until(lambda: FeedPosition.objects.count() >= 2)  # The new instance watches both tasks.
    results = [tasks.apply.using(sequence_key="s").enqueue(number) for number in range(20)]
    results += [tasks.apply.using(tags=["t"]).enqueue(number, "tagged") for number in range(20)]
    failing = [tasks.fail.enqueue(number) for number in range(30)]
    delayed = delayed_call()
    wait_until(lambda: not OutboxEntry.objects.filter(state="PENDING").exists())
    with transaction.atomic():
        delayed.cancel(children=True)
        tasks.apply.using(tags=["t"]).set_schedule("nightly", "0 3 1 1 *", args=[0, "scheduled"])
    wait_until(lambda: OutboxCommand.objects.filter(state="REFUSED").count() == 2)
    assert OutboxEntry.objects.filter(state="REFUSED").count() == 40
    assert {result.wait(timeout=SECONDS).status for result in failing} == {"FAILED"}
    for result in results:
        result.refresh()
    assert {result.status for result in results} == {"READY"}
    assert delayed.refusals == []


def after():
    for number in range(20, 30):
        tasks.apply.using(sequence_key="s").enqueue(number)
    counts = {"ordered": 30, "tagged": 20, "reported": 31}
    wait_until(lambda: all(len(tasks.recorded(name)) >= count for name, count in counts.items()))
    wait_until(lambda: not OutboxCommand.objects.exists())
    assert tasks.recorded("ordered") == list(range(30))
    assert sorted(tasks.recorded("tagged")) == list(range(20))
    assert sorted(tasks.recorded("reported")) == list(range(-1, 30)), "the canceled call, and each failure once"


if __name__ == "__main__":
    globals()[sys.argv[1]]()
