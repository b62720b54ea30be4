"""Passes `Delivery.origin_at`, the time at which a canvas was sent, on to its later steps.

A revocation expires, but still applies to the steps of a canvas that was sent before its expiry.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from orbit_sdk.contrib.celery.models import Delivery

_continued: ContextVar[Delivery | None] = ContextVar("orbit_celery_continued", default=None)


@contextmanager
def continuing(delivery: Delivery) -> Iterator[None]:
    """Make the messages that the block writes belong to the canvas of `delivery`."""
    reset_token = _continued.set(delivery)
    try:
        yield
    finally:
        _continued.reset(reset_token)


def tenant_for(tenant: str | None) -> str | None:
    """The steps of a canvas whose tenant is unknown stay unknown."""
    delivery = _continued.get()
    return None if not tenant and delivery is not None and delivery.tenant is None else tenant


def current() -> float:
    delivery = _continued.get()
    return time.time() if delivery is None else delivery.origin_at
