"""The job that enqueues the follow-up tasks of a project's Django tasks and App tasks.

The tasks' idempotency keys prevent duplicates.
"""

import logging
import threading
from collections.abc import Callable, Collection
from contextlib import closing, suppress
from functools import partial

from django.db import Error as DatabaseError

from orbit_sdk.app import App
from orbit_sdk.app import follow_ups as of_apps
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contract.limits import ENDINGS_MAX
from orbit_sdk.contrib.django.compat import DjangoTask
from orbit_sdk.contrib.django.defining.options import options_of
from orbit_sdk.contrib.django.defining.payloads import declared_task, read_payload, types_of
from orbit_sdk.contrib.django.defining.submissions import unchecked_arguments
from orbit_sdk.contrib.django.defining.task import OrbitTask
from orbit_sdk.contrib.django.defining.tenants import following
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.sharing.destinations import destination_of
from orbit_sdk.contrib.django.sharing.leases import SharedJobLease, job_name
from orbit_sdk.contrib.django.sharing.pooling import release_pooled_connections
from orbit_sdk.contrib.django.worker.failures import FailedTasks, check_outbox_database
from orbit_sdk.contrib.django.worker.polling import in_turn, poll
from orbit_sdk.contrib.django.worker.task_worker import follow_up_of, orbit_backend, task_signature
from orbit_sdk.encoding.jsoncodec import decode, encode_text
from orbit_sdk.encoding.typed_marks import wrapped_arguments
from orbit_sdk.encoding.typed_writing import stored
from orbit_sdk.errors import ApplicationFull, ConfigError, QueueFull
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.tasks.endings import CHECK_SECONDS, Watcher, enqueueing
from orbit_sdk.tasks.follow_ups import ON_FAILURE, ON_SETTLED, OPTIONS, Cause, follow_up_kwargs
from orbit_sdk.tasks.keys import inherited

IDLE_SECONDS = 1.0

_log = logging.getLogger("orbit_sdk.settled")


class FollowUps:
    """Watches for tasks that have failed or were settled, and passes them to `FollowUpEnqueuer`.

    `names_with(option)` names the tasks that have the option. It is called repeatedly, as the worker may import more.
    """

    def __init__(
        self,
        client: OrbitClient,
        alias: str,
        names_with: Callable[[str], Collection[str]],
        apps: Collection[App] = (),
        *,
        has_relay: bool = False,
    ) -> None:
        self._client = client
        self._alias = alias
        self._names_with = names_with
        self._apps = apps
        follow = FollowUpEnqueuer(client, alias, apps, has_relay=has_relay).follow
        self.failures = FailedTasks(client, alias, partial(names_with, ON_FAILURE), follow)
        self._settlements = Watcher(client, ON_SETTLED, partial(names_with, ON_SETTLED), follow, check_outbox_database)

    def run(self, stopping: threading.Event) -> None:
        while not self._abilities():
            if stopping.wait(IDLE_SECONDS):
                return
        # The lease lets one process at a time run this job, for `on_failure` too. Only processes with the same
        # abilities share a lease. Otherwise, during a deploy, old code could keep the job from new code.
        kind = f"on_settled:{destination_of(self._alias)}"
        with closing(SharedJobLease(lambda: job_name(kind, self._client.credentials, self._abilities()))) as lease:
            poll(
                stopping,
                lambda: in_turn(lease, self._check),
                "enqueue on_settled tasks or on_failure tasks",
                release=release_pooled_connections,
                shares_connection=True,
            )

    def _abilities(self) -> list[str]:
        """List the tasks that this process can follow up, or nothing if no task has a follow-up task."""
        names = [f"{option}:{name}" for option in OPTIONS for name in self._names_with(option)]
        with_versions = [key for app in self._apps for key in app.tasks]  # "name@version"
        return names + with_versions if names else []

    def _check(self) -> float:
        """Handle one page of endings, and return the seconds until the next check."""
        return 0.0 if self.run_once(is_routine=True) >= ENDINGS_MAX else CHECK_SECONDS

    def run_once(self, *, is_routine: bool = False) -> int:
        """Handle one page each of settled and failed tasks, and return their number.

        Failures are also searched for in the outbox. With `is_routine`, that is put off if the last search was slow.
        """
        return self._settlements.run_once() + self.failures.run_once(is_routine=is_routine)

    def catch_up(self) -> None:
        while self.run_once() >= ENDINGS_MAX:
            pass


class FollowUpEnqueuer:
    """Enqueues follow-up tasks. A temporary error, including those in `may_pass`, is raised for a retry.

    `has_relay` says whether a relay runs. Without one, an entry might never be sent, so an App then uses the outbox
    only if it has `outbox=True`.
    """

    def __init__(self, client: OrbitClient, alias: str, apps: Collection[App], *, has_relay: bool) -> None:
        self._client = client
        self._alias = alias
        self._apps = apps
        self._has_relay = has_relay

    def follow(self, cause: Cause) -> bool:
        """Enqueue the follow-up task once. Return False if this process does not know the task that has ended."""
        if entries.find(entries.reference_of(cause.key)) is not None:
            return True
        # This marks the call as a follow-up task, which gets the tenant of its cause.
        with following(cause.key, cause.tags):
            return any(self._follow_app_task(app, cause) for app in self._apps) or self._follow_django_task(cause)

    def _follow_app_task(self, app: App, cause: Cause) -> bool:
        submit = self._submit_or_store if self._has_relay or app.config.outbox else self._client.submit_task
        return of_apps.follow(app, submit, cause, may_pass=(DatabaseError,))

    def _submit_or_store(self, key: str, request: SubmitTask) -> None:
        """Submit the follow-up task. If Orbit has no room, store it in the outbox, so that it delays no later one."""
        # A direct submission could overtake an earlier debounced call in the outbox, which would then replace it.
        if request.debounce is not None:
            self._store(key, request)
            return
        try:
            self._client.submit_task(key, request)
        except QueueFull, ApplicationFull:
            self._store(key, request)

    def _store(self, key: str, request: SubmitTask) -> None:
        with suppress(entries.OutboxConflict):  # Another version of the code has just enqueued it.
            entries.add(key, request, backend=self._alias)

    def _follow_django_task(self, cause: Cause) -> bool:
        task = declared_task(cause.handler)
        if task is None:
            return False
        try:
            follow_up = follow_up_of(task, cause.option, orbit_backend(self._alias))
        except ConfigError as error:
            _log.error("The %s task of task %s is skipped: %s", cause.option, cause.id, error)
            return True
        if follow_up is not None:
            is_sensitive = bool(options_of(follow_up).sensitive)
            with enqueueing(cause, follow_up.module_path, is_sensitive=is_sensitive, may_pass=(DatabaseError,)):
                _enqueue(cause, task, follow_up)
        return True


def _enqueue(cause: Cause, task: DjangoTask, follow_up: OrbitTask) -> None:
    call = read_payload(cause.payload)
    if call is None:
        _log.error("The %s task of task %s is skipped: its arguments are erased or invalid.", cause.option, cause.id)
        return
    # The follow-up task may annotate other types than the task did. So its arguments, including the result, are built
    # in their stored form, and then converted to those types.
    args, kwargs = wrapped_arguments(call.args, call.kwargs, call.typed)
    result = cause.result
    # The result's Decimals become plain numbers, unless the annotation declares them.
    if not types_of(follow_up).declares_decimals_of(result, "result"):
        result = decode(encode_text(result))
    cause = cause._replace(id=call.reference or cause.id, result=stored(result, "result", decimals_are_json=False))
    kwargs = follow_up_kwargs(cause, task_signature(task), task_signature(follow_up), args, kwargs)
    args, kwargs = types_of(follow_up).readable_arguments(args, kwargs)
    # `sensitive=None` keeps the task's own option, whereas False would turn it off.
    follow_up = follow_up.using(key=cause.key, sensitive=cause.sensitive or None, tags=inherited(cause.tags))
    with (
        unchecked_arguments(),
        suppress(entries.OutboxConflict),  # Another version of the code has just enqueued it.
    ):
        follow_up.enqueue(*args, **kwargs)
