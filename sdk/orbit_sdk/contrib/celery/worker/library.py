"""Adds the project's Celery tasks to `manage.py orbit`, each as a handler under its own name."""

import threading
from contextlib import AbstractContextManager
from functools import cached_property, partial

from celery import Celery

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contrib.celery.messages import VERSION
from orbit_sdk.contrib.celery.options import options_of
from orbit_sdk.contrib.celery.project import all_tasks, celery_app, declared_queues
from orbit_sdk.contrib.celery.worker import lifecycle
from orbit_sdk.contrib.celery.worker.execution import reconciler_for, run_attempt
from orbit_sdk.contrib.celery.worker.follower import Follower
from orbit_sdk.contrib.celery.worker.loading import load_in_child
from orbit_sdk.tasks.execution import register
from orbit_sdk.tasks.options import TaskOptions
from orbit_sdk.worker.announcing import ExtensibleWorker
from orbit_sdk.worker.handling.handlers import Handlers


class CeleryTasks:
    """See `TaskLibrary`. Raises ConfigError."""

    version = VERSION
    advice = "Add its module to Celery's setting `imports`, or deploy the code that defines it, and restart the worker."

    @cached_property
    def _app(self) -> Celery:
        return celery_app()

    @property
    def queues(self) -> set[str]:
        return declared_queues(self._app)

    @property
    def options(self) -> list[TaskOptions]:
        return [options_of(task) for task in all_tasks(self._app).values()]

    def register(self, handlers: Handlers) -> None:
        for name, task in list(all_tasks(self._app).items()):
            options = options_of(task)
            register(
                handlers,
                partial(run_attempt, task, options),
                name=name,
                version=VERSION,
                options=TaskOptions(process=True).over(options),
                load=partial(load_in_child, name),
                reconcile=reconciler_for(task, options),
            )

    def set_up(self) -> None:
        lifecycle.set_up(self._app)

    def serving(self, worker: ExtensibleWorker, client: OrbitClient) -> AbstractContextManager[None]:
        return lifecycle.serving(self._app, worker, client)

    def follow(self, client: OrbitClient, stopping: threading.Event) -> None:
        Follower(self._app, client).run(stopping)

    def catch_up(self, client: OrbitClient) -> None:
        Follower(self._app, client).catch_up()
