"""`python -m shop.phases PHASE`: what the project does around an upgrade. The phases share `results.json`."""

import json
import sys
import time
from datetime import timedelta
from pathlib import Path

import django
from django.core.management import call_command
from django.db import transaction
from django.utils import timezone

django.setup()

from orbit_sdk import OrbitClient, SubmitTask, Worker  # noqa: E402
from orbit_sdk.contrib.django import outbox  # noqa: E402
from orbit_sdk.contrib.django.models import OutboxEntry  # noqa: E402
from shop.tasks import decline, send_mail  # noqa: E402

SAVED = Path("results.json")
SECONDS = 90.0


def finished(result):
    deadline = time.monotonic() + SECONDS
    while not result.is_finished:
        assert time.monotonic() < deadline, result
        time.sleep(0.1)
        result.refresh()
    return result


def submit_invoice(key):
    with transaction.atomic():
        return outbox.submit(key, SubmitTask(queue="work", handler="invoice", payload={"key": key}))


def enqueue_with_key(key):
    return send_mail.using(key=key).enqueue(key, subject="订单")


def migrate():
    call_command("migrate", verbosity=0)


def finish_tasks():
    """Runs with the release's worker."""
    results = {"succeeded": enqueue_with_key("succeeded"), "failed": decline.enqueue()}
    call_command("orbit_outbox_relay", "--once")
    SAVED.write_text(json.dumps({name: finished(result).id for name, result in results.items()}))


def leave_tasks():
    """Runs without a worker."""
    later = send_mail.using(run_after=timezone.now() + timedelta(days=1))
    results = {"queued": enqueue_with_key("queued"), "scheduled": later.enqueue("later")}
    submit_invoice("sent")
    call_command("orbit_outbox_relay", "--once")
    results["last"] = enqueue_with_key("last")
    submit_invoice("pending")
    SAVED.write_text(json.dumps(json.loads(SAVED.read_text()) | {name: one.id for name, one in results.items()}))


def check_results():
    ids = json.loads(SAVED.read_text())
    assert finished(send_mail.enqueue("new")).return_value == "Hello, new"
    for key in ("succeeded", "queued", "last"):
        result = finished(send_mail.get_result(ids[key]))
        assert result.status == "SUCCESSFUL", (key, result.errors)
        assert (result.id, result.return_value) == (ids[key], f"订单, {key}")
        assert (result.args, result.kwargs, result.task.priority) == ([key], {"subject": "订单"}, 50)
        assert finished(enqueue_with_key(key)).return_value == result.return_value
    failed = decline.get_result(ids["failed"])
    assert (failed.status, [error.exception_class for error in failed.errors]) == ("FAILED", [ValueError])
    assert send_mail.get_result(ids["scheduled"]).status == "READY"


def check_tasks():
    """Runs after the upgrade, with `orbit_tasks_worker` as the only other process."""
    check_results()
    invoices = [submit_invoice(key) for key in ("sent", "pending")]
    call_command("orbit_outbox_relay", "--once")
    worker = Worker.from_env(queues=["work"])
    worker.handler("invoice")(lambda ctx, payload: payload["key"])
    with OrbitClient.from_env() as orbit, worker:
        deadline = time.monotonic() + SECONDS
        while OutboxEntry.objects.filter(state="PENDING").exists():  # the worker's relay may hold an entry
            assert time.monotonic() < deadline
            time.sleep(0.1)
        for entry in invoices:
            entry.refresh_from_db()
            assert orbit.wait_task(str(entry.task_id), timeout=SECONDS).result == entry.key
        handlers = [task.handler for task in orbit.list_tasks()]
    assert (handlers.count("shop.tasks.send_mail"), handlers.count("invoice")) == (5, 2), "a key made a second task"
    assert not OutboxEntry.objects.filter(state="REFUSED").exists()


if __name__ == "__main__":
    globals()[sys.argv[1]]()
