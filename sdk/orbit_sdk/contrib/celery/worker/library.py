"""Adds the project's Celery tasks to Orbit's worker, each as a handler under its own name.

The command enters `running` at its start, calls `register`, and enters `serving` while its worker runs. A `--burst`
worker exits when nothing is due, so it first calls `catch_up` and `wait_for_polls`.
"""

import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import cached_property, partial

from celery import Celery
from django.db.models import Max

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contrib.celery.messages import VERSION
from orbit_sdk.contrib.celery.models import UNFINISHED, Delivery, DeliveryState
from orbit_sdk.contrib.celery.options import CHORD_UNLOCK, options_of
from orbit_sdk.contrib.celery.project import all_tasks, celery_app, declared_queues
from orbit_sdk.contrib.celery.worker import lost_attempts
from orbit_sdk.contrib.celery.worker.controller import Controller, ManagedController, set_up_logging
from orbit_sdk.contrib.celery.worker.execution import reconciler_for, run_attempt
from orbit_sdk.contrib.celery.worker.loading import keeping_variables, load_in_child, prepare_tasks
from orbit_sdk.contrib.celery.worker.rate_limits import shorten_waits
from orbit_sdk.contrib.celery.worker.synchronizer import Synchronizer
from orbit_sdk.errors import NotFound
from orbit_sdk.models.tasks import Task
from orbit_sdk.states import TaskState
from orbit_sdk.tasks.execution import register
from orbit_sdk.tasks.options import TaskOptions
from orbit_sdk.worker.handling.handlers import Handlers
from orbit_sdk.worker.running.background import in_background
from orbit_sdk.worker.worker import ExtensibleWorker

_log = logging.getLogger("orbit_sdk.celery")

# A poll that is due within this time is awaited. Celery usually polls every second.
DUE_SECONDS_MAX = 3.0
WAIT_SECONDS_MAX = 10.0  # The whole wait is limited, because a poll's queue may be paused or have no worker.
PAUSE_SECONDS = 0.1


class CeleryTasks:
    """Implements `TaskLibrary`, through which `manage.py orbit` reaches Celery. The methods may raise ConfigError."""

    version = VERSION
    # The worker logs this if a task has no handler.
    advice = "Add its module to Celery's setting `imports`, or deploy the code that defines it, and restart the worker."

    def __init__(
        self,
        controller: Controller | None = None,
        queues: Iterable[str] = (),
        through: Callable[..., object] | None = None,
    ) -> None:
        """Only `celery worker` passes arguments. For the solo pool, `through` calls each handler in the main thread."""
        self._controller = controller
        self._queues = set(queues)
        self._through = through

    @cached_property
    def _app(self) -> Celery:
        return celery_app()

    @property
    def queues(self) -> set[str]:
        return declared_queues(self._app) | self._queues

    @property
    def options(self) -> list[TaskOptions]:
        return [options_of(task) for task in all_tasks(self._app).values()]

    def register(self, handlers: Handlers) -> None:
        # Tasks run in child processes, unless the controller's pool has none.
        in_children = self._controller is None or self._controller.has_children
        for name, task in list(all_tasks(self._app).items()):
            options = options_of(task)
            attempt = partial(run_attempt, task, options)
            run = partial(keeping_variables, attempt)
            register(
                handlers,
                run if self._through is None else partial(self._through, run),
                name=name,
                version=VERSION,
                options=TaskOptions(process=in_children).over(options),  # This `process` overrides the task's own.
                load=partial(load_in_child, name),
                reconcile=reconciler_for(task, options),
            )
            if lost_attempts.is_plain(task):
                # Nothing repeats such a task, so stopping it at a lost lease would only destroy its work. If a time
                # limit or `terminate` kills it later, `record_kill` stores that.
                handlers.let_outlive_lease(name, VERSION, partial(lost_attempts.record_kill, task))

    def set_up_supervisor(self) -> None:
        prepare_tasks(self._app)
        set_up_logging(self._app)

    def running(self, concurrency: int) -> AbstractContextManager[None]:
        """Create the controller, and return the context in which it runs. Entering that may fork."""
        self._controller = ManagedController(self._app, concurrency)
        return self._controller.running()

    @contextmanager
    def serving(self, worker: ExtensibleWorker, client: OrbitClient) -> Iterator[None]:
        assert self._controller is not None
        self._warn_about_long_tasks(worker.drain_timeout)
        shorten = partial(shorten_waits, self._app, worker, client)
        with self._controller.serving(worker, client), in_background(shorten, on_failure=worker.drain):
            yield

    def _warn_about_long_tasks(self, drain_timeout: float) -> None:
        limits = {name: task.time_limit or task.soft_time_limit or 0 for name, task in self._app.tasks.items()}
        # Among equal limits, the warning names one of the project's tasks rather than a built-in one.
        longest = max(limits, key=lambda name: (float(limits[name]), not name.startswith("celery.")))
        if float(limits[longest]) > drain_timeout:
            message = "The time limit of %s is %s s, but a shutdown stops tasks after %g s. Raise --drain-timeout."
            _log.warning(message, longest, limits[longest], drain_timeout)

    def follow(self, client: OrbitClient, stopping: threading.Event) -> None:
        Synchronizer(self._app, client).run(stopping)

    def active_queue_ids(self, client: OrbitClient) -> set[str]:
        """Return the queues of tasks that have started and not ended, such as rate-limited ones."""
        started_rows = Delivery.objects.filter(state__in=UNFINISHED, attempt__gt=0, starts_at__lte=time.time())
        queue_ids = set()  # A delivery has only its queue's name, so one task of each queue is fetched for the ID.
        for task_id in started_rows.values("queue").annotate(newest=Max("task_id")).values_list("newest", flat=True):
            with suppress(NotFound):  # The task was pruned.
                queue_ids.add(client.get_task(task_id).queue_id)
        return queue_ids

    def catch_up(self, client: OrbitClient) -> None:
        Synchronizer(self._app, client).catch_up()

    def wait_for_polls(self, client: OrbitClient) -> None:
        wait_for_chord_poll(client)


def wait_for_chord_poll(client: OrbitClient) -> None:
    """Wait until each `chord_unlock` task that is due soon has run once more.

    It does not wait for the chord to end, because the chord may have members that are not due.
    """
    ends_at = time.monotonic() + WAIT_SECONDS_MAX
    for poll in list(_due_soon(client)):
        while time.monotonic() < ends_at and not _has_run_since(poll, client.get_task(poll.task_id)):
            time.sleep(PAUSE_SECONDS)


def _due_soon(client: OrbitClient) -> Iterator[Task]:
    now = time.time()
    soon = Delivery.objects.filter(
        state=DeliveryState.WAITING, starts_at__range=(now - DUE_SECONDS_MAX, now + DUE_SECONDS_MAX)
    )
    for task_id, reference in soon.values_list("task_id", "reference"):
        with suppress(NotFound):  # The task is still in the outbox.
            task = client.get_task(task_id or reference)
            if task.handler == CHORD_UNLOCK:
                yield task


def _has_run_since(before: Task, now: Task) -> bool:
    return now.ended or (now.attempts > before.attempts and now.state is not TaskState.RUNNING)
