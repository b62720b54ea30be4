"""Makes `orbit://` known to Celery. This needs no Django, and an app with another broker behaves as before."""

from functools import cache

from celery import Celery
from celery.app.control import Control
from celery.utils.imports import instantiate
from kombu.transport import TRANSPORT_ALIASES

from orbit_sdk.contrib.celery import internals
from orbit_sdk.contrib.celery.broker import SCHEME, uses_orbit


@cache
def install() -> None:
    TRANSPORT_ALIASES[SCHEME] = "orbit_sdk.contrib.celery.transport:Transport"
    internals.replace_default_control(f"{__name__}:{control_for.__name__}")
    internals.remember_declared("orbit")


def control_for(app: Celery) -> Control:
    """Create `app.control`. Its class is chosen now, because an app is configured after its creation."""
    return instantiate("orbit_sdk.contrib.celery.control:OrbitControl" if uses_orbit(app) else Control, app=app)
