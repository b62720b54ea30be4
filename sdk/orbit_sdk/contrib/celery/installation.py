"""Makes `orbit://` known to Celery. This needs no Django, and an app with another broker behaves as before."""

from functools import cache

import click
from celery import Celery, signals
from celery.app.control import Control
from celery.bootsteps import Blueprint
from celery.utils.imports import instantiate
from celery.worker import WorkController
from kombu.transport import TRANSPORT_ALIASES

from orbit_sdk.contrib.celery import internals
from orbit_sdk.contrib.celery.broker import SCHEME, uses_orbit
from orbit_sdk.contrib.celery.errors import unsupported
from orbit_sdk.errors import ConfigError

CONTROL = f"{__name__}:control_for"


@cache
def install() -> None:
    TRANSPORT_ALIASES[SCHEME] = "orbit_sdk.contrib.celery.transport:Transport"
    internals.replace_default_control(CONTROL)
    internals.remember_declared("orbit")
    internals.choose_worker_class(_worker_for)
    signals.worker_init.connect(_refuse_other_worker)


def control_for(app: Celery) -> Control:
    """Create `app.control`. Its class is chosen now, because an app is configured after its creation."""
    return instantiate("orbit_sdk.contrib.celery.control:OrbitControl" if uses_orbit(app) else Control, app=app)


def _worker_for(app: Celery) -> str | None:
    if not uses_orbit(app):
        return None
    from orbit_sdk.contrib.celery.project import require_django

    try:
        require_django()
    except ConfigError as error:
        raise click.ClickException(str(error)) from None
    return "orbit_sdk.contrib.celery.worker.program:Worker"


def _refuse_other_worker(sender: object = None, **kwargs: object) -> None:
    """Celery would log an ordinary exception from a receiver, and continue."""
    if isinstance(sender, WorkController) and issubclass(sender.Blueprint, Blueprint) and uses_orbit(sender.app):
        advice = (
            "Install orbit-sdk with pip, and run `celery worker` or app.Worker(). "
            "In a test, use orbit_in_memory() or the broker memory://"
        )
        raise SystemExit(str(unsupported(f"the worker class {type(sender).__name__}", advice)))
