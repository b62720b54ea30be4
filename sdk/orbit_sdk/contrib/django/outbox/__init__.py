"""The transactional outbox: a task is submitted if and only if your database transaction commits.

The `TASKS` backend's `enqueue()` writes to the outbox. To submit a task that is not defined in this project:

    with transaction.atomic():
        order.save()
        outbox.submit(f"order-{order.id}/invoice", SubmitTask(queue="reports", handler="invoice.render", payload=…))

`manage.py orbit` relays committed entries to Orbit. The idempotency key prevents duplicates if the relay crashes.
"""

# The backend imports this package before the models can be loaded.
lazy from orbit_sdk.contrib.django.outbox.entries import OutboxConflict, retry, submit

__all__ = ["OutboxConflict", "retry", "submit"]
