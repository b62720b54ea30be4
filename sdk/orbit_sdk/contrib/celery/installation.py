"""Makes the broker `orbit://` known to Celery. This needs no Django, and does not affect other brokers."""

from collections.abc import Callable
from functools import cache, wraps
from typing import Any, NoReturn

import click
from celery import Celery, group, signals
from celery.app.backends import BACKEND_ALIASES
from celery.app.control import Control
from celery.bootsteps import Blueprint
from celery.utils.imports import instantiate
from celery.worker import WorkController
from kombu.transport import TRANSPORT_ALIASES

from orbit_sdk.contrib.celery import internals, messages, unsupported
from orbit_sdk.contrib.celery.broker import SCHEME, uses_orbit
from orbit_sdk.contrib.celery.logfile import LogFile
from orbit_sdk.contrib.celery.outgoing import generators, relative_times, workflow_ids
from orbit_sdk.errors import ConfigError
from orbit_sdk.worker.internals.checking import require
lazy from orbit_sdk.contrib.celery.outgoing import beat, sending
lazy from orbit_sdk.contrib.celery.project import require_django

CONTROL = f"{__name__}:control_for"
BACKEND_ADVICE = "Set result_backend to another, such as a Redis URL, or 'django-db' of django-celery-results"


@cache
def install() -> None:
    require(internals.INSTALLATION_NAMES)
    TRANSPORT_ALIASES[SCHEME] = "orbit_sdk.contrib.celery.transport:Transport"
    BACKEND_ALIASES[SCHEME] = f"{__name__}:refuse_result_backend"
    internals.let_pools_grow(SCHEME)  # Waiting for one of kombu's producers could deadlock.
    internals.replace_default_control(CONTROL)
    internals.remember_declared("orbit")  # Annotations would overwrite the options in `@task(orbit=…)`.
    internals.choose_worker_class(_worker_for)
    messages.watch_published()  # A transport gets only the serialized body.
    # This must precede `workflow_ids.install()`, whose transaction has to include the group's last batch.
    group.apply_async = _in_batches(group.apply_async)
    workflow_ids.install()
    relative_times.install()
    generators.install()
    signals.worker_init.connect(_refuse_other_worker)
    signals.beat_init.connect(_prepare_beat)


def control_for(app: Celery) -> Control:
    """Create `app.control`. Its class is chosen now, because an app is configured after its creation."""
    return instantiate("orbit_sdk.contrib.celery.control:OrbitControl" if uses_orbit(app) else Control, app=app)


def refuse_result_backend(**options: object) -> NoReturn:
    """Celery calls this in place of a class if `result_backend` is `orbit://`."""
    raise unsupported(f"the result_backend {SCHEME}://", BACKEND_ADVICE)


def _in_batches(apply_async: Callable[..., Any]) -> Callable[..., Any]:
    """Write a group's messages together, because a transaction for each is slow."""

    @wraps(apply_async)
    def send(members: group, *args: Any, **options: Any) -> Any:
        if not uses_orbit(members.app) or members.app.conf.task_always_eager or _has_generator(members):
            return apply_async(members, *args, **options)
        require_django()
        with sending.batching_members():
            return apply_async(members, *args, **options)

    return send


def _has_generator(signature: object) -> bool:
    """A generator's tasks are not batched, because it may wait for the earlier ones to run."""
    tasks = getattr(signature, "tasks", ())
    if isinstance(tasks, group):  # a chord's header
        return _has_generator(tasks)
    # Celery wraps a generator in a subclass of list.
    return type(tasks) not in (list, tuple) or any(map(_has_generator, tasks))


def _prepare_beat(sender: Any, **kwargs: object) -> None:
    if uses_orbit(sender.app) and not sender.app.conf.task_always_eager:
        require_django()
        beat.pause_during_outages(sender.scheduler)


def _worker_for(app: Celery) -> str | None:
    """Return the path of Orbit's worker class, or None for another broker."""
    if not uses_orbit(app):
        return None
    context = click.get_current_context(silent=True)
    flags = {} if context is None else context.params
    try:
        with LogFile(flags.get("logfile"), flags.get("hostname")).recording_crash():
            require_django()
    except ConfigError as error:
        raise click.ClickException(str(error)) from None
    return "orbit_sdk.contrib.celery.worker.program:Worker"


def _refuse_other_worker(sender: object = None, **kwargs: object) -> None:
    """Refuse Celery's own worker, which cannot receive from Orbit.

    It starts if the `celery` program has not loaded the SDK's plugin, which pip registers, or in `start_worker()`.
    SystemExit would end or hang a test run, so the error is an ordinary one.
    """
    # The `Blueprint` of Orbit's worker does not derive from Celery's.
    if isinstance(sender, WorkController) and issubclass(sender.Blueprint, Blueprint) and uses_orbit(sender.app):
        advice = (
            "Install orbit-sdk with pip, and run `celery worker` or app.Worker(). "
            "In a test, use orbit_in_memory() or the broker memory://"
        )
        internals.fail_creation(sender, unsupported(f"the worker class {type(sender).__name__}", advice))
