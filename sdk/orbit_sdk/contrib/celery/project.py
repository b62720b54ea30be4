"""Finds the project's Celery app, its tasks and queues, its backend in TASKS, and this process's worker."""

import logging
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache

import django
from celery import Celery, Task
from celery.app.utils import find_app
from celery.utils.nodenames import default_nodename
from django.apps import apps
from django.conf import ENVIRONMENT_VARIABLE, settings
from django.utils.module_loading import autodiscover_modules
from kombu import Queue
from kombu.common import Broadcast

from orbit_sdk.contrib.celery import internals
from orbit_sdk.contrib.celery.broker import uses_orbit
from orbit_sdk.contrib.django.sharing.destinations import SendsToOrbit, orbit_backends
from orbit_sdk.errors import ConfigError

_log = logging.getLogger("orbit_sdk.celery")
APP = "orbit_sdk.contrib.celery"
CHOICE_ADVICE = "Set CELERY_APP in the OPTIONS of TASKS to the value that you give `celery -A`."


def require_django() -> None:
    """Set Django up, which a script or the `celery` program may not have done. Raises ConfigError."""
    # `apps.loading` becomes True when Django's setup begins, and stays True afterwards.
    if not apps.loading and (settings.configured or ENVIRONMENT_VARIABLE in os.environ):
        django.setup()
    if not apps.loading or not apps.is_installed(APP):
        raise ConfigError(f"the broker orbit:// needs a Django project with {APP!r} in INSTALLED_APPS")


def orbit_backend() -> SendsToOrbit:
    """Return the backend that carries Celery's messages: the one with the option CELERY_APP, or else the first."""
    backend = _carrying_backend()
    if backend is None:
        raise ConfigError(f"{APP!r} needs an OrbitBackend in the setting TASKS")
    return backend


def _carrying_backend() -> SendsToOrbit | None:
    backends = orbit_backends().values()
    for backend in backends:
        if "CELERY_APP" in backend.options:
            return backend
    return next(iter(backends), None)


def celery_app() -> Celery:
    """Return the app that `celery --app` or CELERY_APP names, or else one whose broker is Orbit."""
    if this_process.app is not None:
        return this_process.app
    name = _app_name()
    if name is not None:
        return _named_app(name)
    current = internals.current_app()
    if uses_orbit(current):
        return current
    if apps.ready:
        autodiscover_modules("tasks")  # Some projects import their Celery app only in their `tasks` modules.
    return next(filter(uses_orbit, internals.all_apps()), internals.current_app())


def unclear_choice(chosen: Celery, candidates: list[Celery]) -> str | None:
    """Describe the problem if several apps have a broker, and the project has not said which one counts."""
    others = [app for app in candidates if app is not chosen and not internals.is_fallback(app)]
    if not others or not orbit_backends():
        return None
    has_named_app = this_process.app is not None or _app_name() is not None
    if has_named_app:
        return None
    names = sorted(
        repr(app.main) if uses_orbit(app) else f"{app.main!r} (which sends to another broker)"
        for app in others
        if app.conf.broker_write_url
    )
    problem = f"Orbit uses the settings and tasks of the Celery app {chosen.main!r}, and not of {', '.join(names)}."
    return problem if names else None


def warn_about_choice(chosen: Celery) -> None:
    """Log an unclear choice, because a web server runs no system checks, and may import an app that no check sees."""
    in_use = [app for app in internals.all_apps() if app.configured]
    problem = unclear_choice(chosen, in_use)
    if problem and "orbit_celery.W007" not in settings.SILENCED_SYSTEM_CHECKS:
        _warn_once(problem)


@cache
def _warn_once(problem: str) -> None:
    _log.warning("%s %s", problem, CHOICE_ADVICE)


def _app_name() -> object:
    backend = _carrying_backend()
    return None if backend is None else backend.options.get("CELERY_APP")


def _named_app(name: object) -> Celery:
    rule = "CELERY_APP must name a Celery app, as `celery --app` does"
    try:
        app = find_app(name) if isinstance(name, str) else None
    except (ImportError, AttributeError, ValueError) as error:
        raise ConfigError(f"{rule}, but {name!r} cannot be loaded: {error}") from error
    if not isinstance(app, Celery):
        raise ConfigError(f"{rule}, not {name!r}")
    return app


@cache
def all_tasks(app: Celery) -> Mapping[str, Task]:
    """Return the app's tasks, after importing every module that a worker would import. Raises ConfigError."""
    return _import_tasks(app)


def _import_tasks(app: Celery) -> Mapping[str, Task]:
    try:
        internals.import_tasks(app)
    except ImportError as error:
        raise ConfigError(f"a module with Celery tasks cannot be imported: {error}") from error
    registry: Mapping[str, Task] = app.tasks
    return registry


def find_task(app: Celery, name: str) -> Task | None:
    """Find a task, importing it if necessary, so that its options also apply to `send_task()`."""
    if name in app.tasks or not apps.models_ready:
        return app.tasks.get(name)
    # The cache is bypassed while Django starts, because a later app's `ready()` may add modules.
    tasks = all_tasks(app) if apps.ready else _import_tasks(app)
    return tasks.get(name) or _task_of_other_app(name)


def _task_of_other_app(name: str) -> Task | None:
    for app in internals.all_apps():
        task = internals.registered_task(app, name)
        if task is not None and uses_orbit(app):
            return task
    return None


def configured_queues(app: Celery) -> list[Queue]:
    """Return the queues of `task_queues`.

    This avoids `app.amqp.queues`, because once that is read, Celery ignores later changes of the settings.
    """
    return list(app.amqp.Queues(app.conf.task_queues).values())


def declared_queues(app: Celery) -> set[str]:
    """Return the queues that settings and tasks name. Routing functions and calls can name others."""
    # A Broadcast queue is left out, because its name is random.
    queues_or_names = [
        app.conf.task_default_queue,
        *(queue for queue in configured_queues(app) if not isinstance(queue, Broadcast)),
        *(getattr(task, "queue", None) for task in all_tasks(app).values()),
        *(route.get("queue") if isinstance(route, Mapping) else route for route in static_routes(app)),
        *((entry.get("options") or {}).get("queue") for entry in app.conf.beat_schedule.values()),
    ]
    return {str(getattr(queue, "name", queue)) for queue in queues_or_names if queue}


def static_routes(app: Celery) -> Iterator[object]:
    """Yield the routes in `task_routes`, except routing functions."""
    setting = app.conf.task_routes
    routers = setting if isinstance(setting, list | tuple) else [setting]
    for router in routers:
        if isinstance(router, Mapping | list | tuple):
            yield from dict(router).values()


@dataclass(frozen=True)
class Identity:
    """The Celery worker to which a process belongs. A child process has the identity of its worker."""

    hostname: str  # the node name, as `celery worker -n` sets it
    pid: int
    time_limit: float | None = None  # Both limits apply to the tasks that have none of their own.
    soft_time_limit: float | None = None
    # True under `celery worker`, which imitates Celery's worker where Orbit's differs, as when a child dies or is idle.
    # See docs/reference/celery-worker.md.
    has_celery_defaults: bool = False

    @property
    def name(self) -> str:
        return f"{self.hostname}:{self.pid}"


@dataclass
class _ThisProcess:
    identity: Identity | None = None
    app: Celery | None = None  # the one that `celery --app` names


this_process = _ThisProcess()


def this_worker() -> Identity:
    """Return this process's worker. Without one, as in a test, the identity has Celery's default name."""
    return this_process.identity or Identity(str(default_nodename(None)), os.getpid())
