"""A bank that does not deduplicate, behind a network that delays and drops requests.

Each request is written to a file with the time at which it lands, so it takes effect even if its sender has died.
"""

import random
import time
import uuid
from contextlib import closing
from pathlib import Path

from tests.system.faults.auditor import History

TIMEOUT_SECONDS = 1.0
LATE_SECONDS = 5.0, 25.0
LATE_SHARE, DROPPED_SHARE, UNAVAILABLE_SHARE = 0.06, 0.03, 0.05


def charge(reference: str, attempt: int) -> str:
    """Returns the payment's id. After a TimeoutError, the request may still land."""
    dice, payment = random.Random(f"{reference} {attempt}"), uuid.uuid4().hex
    is_dropped = attempt == 1 and dice.random() < DROPPED_SHARE  # Orbit repeats a charge only three times.
    delay = dice.uniform(*LATE_SECONDS) if dice.random() < LATE_SHARE else dice.uniform(0, TIMEOUT_SECONDS)
    if not is_dropped:
        _record("charged", reference, payment=payment, lands_at=time.time() + delay)
    time.sleep(min(delay, TIMEOUT_SECONDS))
    if is_dropped or delay > TIMEOUT_SECONDS:
        raise TimeoutError
    return payment


def find(reference: str) -> str | None:
    """Returns the id of a payment that has landed."""
    if random.random() < UNAVAILABLE_SHARE:
        raise ConnectionError("the bank is unavailable")
    requests = [entry for entry in History.read([_path(reference)]) if entry["event"] == "charged"]
    payment = next((str(entry["payment"]) for entry in requests if entry["lands_at"] <= time.time()), None)
    _record("searched", reference, payment=payment, is_in_flight=bool(requests) and payment is None)
    return payment


def _record(event: str, reference: str, **fields: object) -> None:
    with closing(History(_path(reference))) as history:
        history.write(event, reference=reference, **fields)


def _path(reference: str) -> Path:
    return Path(f"{reference}.history")
