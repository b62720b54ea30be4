"""Makes `orbit://` known to Celery. This needs no Django, and an app with another broker behaves as before."""

from functools import cache

from celery import Celery, signals
from celery.app.control import Control
from celery.utils.imports import instantiate
from celery.worker import WorkController
from kombu.transport import TRANSPORT_ALIASES

from orbit_sdk.contrib.celery import internals
from orbit_sdk.contrib.celery.broker import SCHEME, uses_orbit
from orbit_sdk.contrib.celery.errors import unsupported

CONTROL = f"{__name__}:control_for"


@cache
def install() -> None:
    TRANSPORT_ALIASES[SCHEME] = "orbit_sdk.contrib.celery.transport:Transport"
    internals.replace_default_control(CONTROL)
    internals.remember_declared("orbit")
    signals.celeryd_init.connect(_refuse_worker)


def control_for(app: Celery) -> Control:
    """Create `app.control`. Its class is chosen now, because an app is configured after its creation."""
    return instantiate("orbit_sdk.contrib.celery.control:OrbitControl" if uses_orbit(app) else Control, app=app)


def _refuse_worker(instance: object = None, **kwargs: object) -> None:
    """Celery would log an ordinary exception from a receiver, and continue."""
    if isinstance(instance, WorkController) and uses_orbit(instance.app):
        raise SystemExit(str(unsupported("`celery worker`", "Run `python manage.py orbit` instead")))
