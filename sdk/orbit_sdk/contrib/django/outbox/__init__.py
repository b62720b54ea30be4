"""The transactional outbox: a task is submitted if and only if your database transaction commits.

The `TASKS` backend's `enqueue()` writes to the outbox. To submit a task that is not defined in this project:

    with transaction.atomic():
        order.save()
        outbox.submit(f"order-{order.id}/invoice", SubmitTask(queue="reports", handler="invoice.render", payload=…))

`manage.py orbit` relays committed entries to Orbit. The idempotency key prevents duplicates if the relay crashes.
"""

from importlib import import_module
from typing import TYPE_CHECKING

__all__ = ["OutboxConflict", "retry", "submit"]

if TYPE_CHECKING:
    from orbit_sdk.contrib.django.outbox.entries import OutboxConflict, retry, submit
else:

    def __getattr__(name: str) -> object:
        """Import on first use, because the backend imports this package before the models can be loaded."""
        if name in __all__:
            return getattr(import_module(f"{__name__}.entries"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
