"""`python -m bank.phases PHASE`: what the project does around an upgrade. The phases share `results.json`."""

import json
import sys
import time
from pathlib import Path

import django

django.setup()

from bank import tasks  # noqa: E402
from bank.models import Effect  # noqa: E402
from orbit_sdk.contrib.django.models import OutboxEntry  # noqa: E402

SAVED = Path("results.json")
SECONDS = 180.0


def wait_until(condition):
    deadline = time.monotonic() + SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def unsent():
    return OutboxEntry.objects.filter(state="PENDING").count()


def saved():
    return json.loads(SAVED.read_text()) if SAVED.exists() else {}


def enqueue(task, name, **options):
    result = task.enqueue(name, **options)
    SAVED.write_text(json.dumps(saved() | {name: [task.name, result.id]}))


def leave_tasks():
    """Runs with the release's `manage.py orbit`. Two tasks block both slots, so that the later ones wait."""
    enqueue(tasks.credit, "finished")
    enqueue(tasks.pay_out, "suspended")
    wait_until(lambda: tasks.has_happened("finished") and tasks.has_happened("suspended"))
    enqueue(tasks.credit, "committed", hangs=True)
    enqueue(tasks.charge, "charged")
    wait_until(lambda: tasks.has_happened("committed") and tasks.has_happened("charged"))
    enqueue(tasks.credit, "waiting atomic")
    enqueue(tasks.sync, "waiting unique")
    wait_until(lambda: unsent() == 0)


def leave_outbox_entries():
    """Runs after `manage.py orbit` was killed."""
    enqueue(tasks.credit, "unsent atomic")
    enqueue(tasks.sync, "unsent unique")
    assert (unsent(), Effect.objects.count()) == (2, 4)


def check_tasks():
    """Runs after the upgrade."""
    joined = tasks.pay_out.enqueue("suspended")  # The current SDK must compute the release's unique key.
    wait_until(lambda: unsent() == 0)
    joined.signal("approved")
    enqueue(tasks.credit, "new")
    for name, (function, result_id) in saved().items():
        result = getattr(tasks, function).get_result(result_id)
        # `wait()` also returns while the charge is UNKNOWN, before `reconcile` has answered.
        wait_until(lambda result=result: result.wait(timeout=SECONDS).is_finished)
        assert result.return_value == name
    effects = sorted(Effect.objects.values_list("name", flat=True))
    assert effects == sorted(saved()), effects


if __name__ == "__main__":
    globals()[sys.argv[1]]()
