# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821

from orbit_sdk.contrib.django import task as django_task
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.testing import orbit_in_memory

receipts = []
ids_for_caller = set()


@shared_task(bind=True)
def send_receipt(self, value):
    receipts.append((value, self.request.id))


CALLS = {
    "delay": lambda attempt: send_receipt.delay(attempt),
    "countdown": lambda attempt: send_receipt.apply_async([attempt], countdown=attempt),
    "by name": lambda attempt: app.send_task(send_receipt.name, [attempt]),
    "own id": lambda attempt: send_receipt.apply_async([attempt], task_id="receipt-7"),
    "canvas": lambda attempt: (group(send_receipt.si(attempt), send_receipt.si(attempt)) | send_receipt.si(0)).delay(),
}


@django_task(takes_context=True, steps=True)
def sleeping(context, call):
    ids_for_caller.add(CALLS[call](context.attempt).id)
    for number in range(3):
        context.sleep(f"pause {number}", 60)


def run_workflow(call, prunes=False):
    """Return the values that the receipts got, and whether the workflow always got the ID of the one that ran."""
    receipts.clear()
    ids_for_caller.clear()
    with orbit_in_memory() as orbit:
        sleeping.enqueue(call)
        for _ in range(6):
            orbit.run_pending()
            orbit.advance(100)
            if prunes:
                OutboxEntry.objects.all().delete()
    return [[value for value, _ in receipts], ids_for_caller == {task_id for _, task_id in receipts}]
