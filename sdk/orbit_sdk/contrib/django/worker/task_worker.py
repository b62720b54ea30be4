"""Finds the tasks of a Django project, and turns them into handlers: those of `TASKS`, of an `App` and of libraries.

Django's `apps` are unrelated to Orbit's Apps. An *alias* is another name of a task, or a backend's key in `TASKS`.
"""

import logging
import sys
import threading
from contextlib import AbstractContextManager
from inspect import Signature
from typing import Protocol

from django.apps import apps
from django.utils.module_loading import autodiscover_modules, import_string

from orbit_sdk.app import App, follow_ups, schedules
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.compat import DjangoTask, Task, task_backends
from orbit_sdk.contrib.django.defining.options import HasOptions, options_of
from orbit_sdk.contrib.django.defining.payloads import VERSION, declared_task, known_task, read_payload
from orbit_sdk.contrib.django.defining.task import OrbitTask
from orbit_sdk.contrib.django.worker.execution import register_task
from orbit_sdk.encoding.jsoncodec import decode
from orbit_sdk.encoding.names import is_id
from orbit_sdk.errors import ConfigError
from orbit_sdk.models import tasks as rows
from orbit_sdk.tasks.execution import load_middleware
from orbit_sdk.tasks.follow_ups import ON_FAILURE, signature_of
from orbit_sdk.tasks.options import TaskOptions
from orbit_sdk.worker.handling.decorator_order import refuse_outer_decorator
from orbit_sdk.worker.handling.handlers import Handlers
from orbit_sdk.worker.internals import lazy_imports
lazy from orbit_sdk.client.blocking import OrbitClient
lazy from orbit_sdk.contrib.django.models import OutboxEntry
lazy from orbit_sdk.contrib.django.outbox import entries
lazy from orbit_sdk.worker.worker import ExtensibleWorker

_log = logging.getLogger("orbit_sdk.tasks")
_failed_imports: set[str] = set()


class ProjectTasks:
    """All tasks of one backend: `tasks` has Django's by their paths, and `apps` and `libraries` have the others."""

    def __init__(
        self, alias: str = "default", libraries: list[TaskLibrary] | None = None, *, stays_lazy: bool = False
    ) -> None:
        """With `stays_lazy`, the tasks of modules that are imported lazily, and not yet used, are left out."""
        self.backend = orbit_backend(alias)
        modules = {f"{app.name}.tasks" for app in apps.get_app_configs()}
        if not stays_lazy:
            autodiscover_modules("tasks")
            lazy_imports.load_own_modules(name for name in modules if name in sys.modules)
        self.tasks = discover(alias)
        modules.update(task.func.__module__ for task in self.tasks.values())
        loaded_modules = [sys.modules[name] for name in modules if name in sys.modules]
        module_globals = [value for module in loaded_modules for value in lazy_imports.members_of(module)]
        # Several modules may import one App.
        self._apps = {id(value): value for value in module_globals if isinstance(value, App)}
        self.libraries = libraries_of(alias) if libraries is None else libraries
        self._options: dict[str, tuple[DjangoTask, TaskOptions]] = {}

    @property
    def apps(self) -> list[App]:
        return list(self._apps.values())

    @property
    def queues(self) -> list[str]:
        names = {*self.backend.queues, *(task.queue_name for task in self.tasks.values())}
        for library in self.libraries:
            names.update(library.queues)
        for app in self._apps.values():
            names.update(app.queue_names)
        return sorted(names)

    def names_with(self, option: str) -> set[str]:
        """Return the names and aliases of the tasks that have `on_failure` or `on_settled`, including later imports."""
        names: set[str] = set()
        for path, options in self._options_of_known_tasks():
            if getattr(options, option) is not None:
                names.update([path, *(options.aliases or ())])
        return names.union(*(follow_ups.names_with(app, option) for app in self.apps))

    def _options_of_known_tasks(self) -> list[tuple[str, TaskOptions]]:
        known_tasks = OrbitBackend.known_tasks.copy()  # Another thread may import a task meanwhile.
        own_alias = self.backend.alias
        return [
            (path, self._options_of(path, task)) for (alias, path), task in known_tasks.items() if alias == own_alias
        ]

    def _options_of(self, name: str, task: DjangoTask) -> TaskOptions:
        """The options are cached, because an idle worker asks for those of every task each second."""
        if name not in self._options or self._options[name][0] is not task:
            self._options[name] = (task, options_of(task, self.backend))
        return self._options[name][1]

    def check_decorators(self) -> None:
        """Raise ConfigError for a scheduled task whose runs would skip one of its decorators."""
        for task in self.tasks.values():
            if options_of(task, self.backend).schedule:
                refuse_outer_decorator(task.func, "@task", task)
        for app in self.apps:
            schedules.check_decorators(app)

    def register(self, handlers: Handlers) -> None:
        register(handlers, self.backend.alias)
        for app in self._apps.values():
            app.register(handlers)
            list(follow_ups.signature_warnings(app))  # raises ConfigError for an unknown task
        for library in self.libraries:
            library.register(handlers)


def discover(alias: str) -> dict[str, DjangoTask]:
    orbit_backend(alias)  # only checks the alias
    autodiscover_modules("tasks")
    return {path: task for (task_alias, path), task in OrbitBackend.known_tasks.copy().items() if task_alias == alias}


def register(handlers: Handlers, alias: str) -> None:
    # Loading the middleware here reports an invalid setting together with its alias.
    load_middleware(orbit_backend(alias).options.get("MIDDLEWARE", ()), f"TASKS[{alias!r}]: MIDDLEWARE")
    for task in discover(alias).values():
        register_task(handlers, task, alias)


def project_task(row: rows.Task) -> DjangoTask | None:
    """Return the Django task that `row` names, or None. Unlike `loaded_task`, this may import its module.

    Any client can submit any handler name, so a module is imported only if the project's own outbox names it.
    """
    task = loaded_task(row.handler)
    if task is None and outbox_entry(row) is not None:
        try:
            task = import_string(row.handler)
        except Exception, SystemExit:  # A module can raise anything when it is imported.
            if row.handler not in _failed_imports:
                _failed_imports.add(row.handler)
                _log.exception("The task %s cannot be imported.", row.handler)
    return task if isinstance(task, Task) else None


def loaded_task(path: str) -> DjangoTask | None:
    """Find a task without importing anything."""
    module, _, name = path.rpartition(".")
    task = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    return task if isinstance(task, Task) else declared_task(path)


def outbox_entry(row: rows.Task) -> OutboxEntry | None:
    """Return the entry from which the task was sent, or None if this project's outbox has none."""
    call = read_payload(row.payload)
    if call is None or call.reference is None or not is_id(call.reference) or row.handler_version != VERSION:
        return None

    entry = entries.find(call.reference)
    if entry is None or decode(entry.request)["handler"] != row.handler:
        return None
    return entry


def orbit_backend(alias: str) -> OrbitBackend:
    backend = task_backends[alias]
    if not isinstance(backend, OrbitBackend):
        raise ConfigError(f"TASKS[{alias!r}] is not an OrbitBackend")
    return backend


class TaskLibrary(Protocol):
    """The tasks of another library. An app provides them through `orbit_library(alias)` on its AppConfig."""

    version: str  # the handler version that all its tasks have, by which a worker recognizes them
    advice: str  # for the log, if one of its tasks has no handler

    @property
    def queues(self) -> set[str]:
        """The names of the library's queues."""

    @property
    def options(self) -> list[TaskOptions]:
        """The options of the library's tasks."""

    def running(self, concurrency: int) -> AbstractContextManager[None]:
        """Return a context for the life of a worker's process. No thread runs yet, so the library may fork there."""

    def set_up_supervisor(self) -> None:
        """Prepare a process that only supervises workers."""

    def register(self, handlers: Handlers) -> None: ...

    def serving(self, worker: ExtensibleWorker, client: OrbitClient) -> AbstractContextManager[None]:
        """Wrap the run of each worker."""

    def follow(self, client: OrbitClient, stopping: threading.Event) -> None:
        """Keep the library's own records up to date. This is a background job of each worker."""

    def active_queue_ids(self, client: OrbitClient) -> set[str]:
        """Return the queues of tasks that are running or postponed, which the list of READY tasks does not show."""

    def catch_up(self, client: OrbitClient) -> None:
        """Do what `follow` would have done. `--burst` calls this instead."""

    def wait_for_polls(self, client: OrbitClient) -> None:
        """Wait for tasks that poll for the end of others, as Celery's chords do, before `--burst` exits."""


def libraries_of(alias: str) -> list[TaskLibrary]:
    found = [app.orbit_library(alias) for app in apps.get_app_configs() if hasattr(app, "orbit_library")]
    return [library for library in found if library is not None]


def follow_up_of(task: DjangoTask, option: str, backend: HasOptions) -> OrbitTask | None:
    wanted = getattr(options_of(task, backend), option)
    if wanted is None:
        return None
    follow_up = known_task(wanted) if isinstance(wanted, str) else wanted
    if not isinstance(follow_up, OrbitTask):
        raise ConfigError(f"{option} must be a Django task on Orbit or its dotted path, not {wanted!r}")
    # A pattern in TASK_OPTIONS can match the follow-up task too, which could then follow its own failures forever.
    return None if follow_up.module_path == task.module_path and option == ON_FAILURE else follow_up


def task_signature(task: DjangoTask) -> Signature:
    return signature_of(task.func, takes_context=task.takes_context)
