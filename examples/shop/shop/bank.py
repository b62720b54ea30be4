"""A fake bank. It records each charge, takes a minute for large ones, and declines those over its limit."""

import time

from django.conf import settings

LARGE = 1000
LIMIT = 100_000
LEDGER = settings.BASE_DIR / "bank.txt"


class Declined(Exception):
    """No money was taken."""


def charge(order_id: int, total: int) -> str:
    """Charge the amount and return the receipt number. Raises Declined."""
    if total > LIMIT:
        raise Declined
    with LEDGER.open("a") as ledger:
        ledger.write(f"order {order_id}: {total}\n")
    if total >= LARGE:
        time.sleep(60)
    return f"R-{order_id}"


def find_receipt(order_id: int, total: int) -> str | None:
    """Return the receipt number if the amount was charged."""
    charges = LEDGER.read_text().splitlines() if LEDGER.exists() else []
    return f"R-{order_id}" if f"order {order_id}: {total}" in charges else None
