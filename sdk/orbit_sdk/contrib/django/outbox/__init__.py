"""The transactional outbox: a task is submitted if and only if your database transaction commits.

The `TASKS` backend's `enqueue()` writes to the outbox. To submit a task that is not defined in this project:

    with transaction.atomic():
        order.save()
        outbox.submit(f"order-{order.id}/invoice", SubmitTask(queue="reports", handler="invoice.render", payload=…))

`manage.py orbit` relays committed entries to Orbit. The idempotency key prevents duplicates if the relay crashes.

- An *entry* stores one submission as JSON, its *request*, under an idempotency key, its *key*. Its *reference* is the
  start of the key's digest. A relay eventually *prunes* sent entries.
- An entry's *related rows*, in other tables, hold its tags, its place in a sequence, and the command to erase it.
- Before 2.0, a newer debounced call could *supersede* an unsent entry, which then stayed REFUSED.
- A canceled entry is still sent, as a tombstone. CANCEL_REFUSED marks one whose tombstone Orbit did not permit.
- `alias` and `using` name a database. `backend` is the alias in TASKS whose relay sends the row.

Functions write in the caller's transaction. The terms of `orbit_sdk.tasks` apply.
"""

# The backend imports this package before the models can be loaded.
lazy from orbit_sdk.contrib.django.outbox.entries import OutboxConflict, retry, submit

__all__ = ["OutboxConflict", "retry", "submit"]
