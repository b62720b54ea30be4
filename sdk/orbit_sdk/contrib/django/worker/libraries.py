"""Lets an installed app add the tasks of another library, such as Celery, to `manage.py orbit`."""

import threading
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Protocol

from django.apps import apps

from orbit_sdk.tasks.options import TaskOptions
from orbit_sdk.worker.handling.handlers import Handlers
lazy from orbit_sdk.client.blocking import OrbitClient

if TYPE_CHECKING:
    from orbit_sdk.worker.worker import ExtensibleWorker


class TaskLibrary(Protocol):
    """The tasks of another library. An app provides them through `orbit_library(alias)` on its AppConfig."""

    version: str  # the handler version that all its tasks have, by which a worker recognizes them
    advice: str  # for the log, if one of its tasks has no handler

    @property
    def queues(self) -> set[str]:
        """The names of the queues that the library's tasks use."""

    @property
    def options(self) -> list[TaskOptions]:
        """The options of the library's tasks."""

    def running(self, concurrency: int) -> AbstractContextManager[None]:
        """Return a context for the life of a worker's process. No thread runs yet, so the library may fork there."""

    def set_up_supervisor(self) -> None:
        """Prepare a process that only supervises workers."""

    def register(self, handlers: Handlers) -> None: ...

    def serving(self, worker: ExtensibleWorker, client: OrbitClient) -> AbstractContextManager[None]:
        """Return a context for the run of each worker."""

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
