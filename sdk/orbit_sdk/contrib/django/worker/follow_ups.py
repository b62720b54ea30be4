"""The job that enqueues a project's follow-up tasks. Their idempotency keys prevent duplicates."""

import threading
from collections.abc import Callable, Collection
from contextlib import closing
from functools import partial

from orbit_sdk.app import App
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contract.endings import ENDINGS_MAX
from orbit_sdk.contrib.django.destinations import destination_of
from orbit_sdk.contrib.django.sharing.leases import Lease, job_name
from orbit_sdk.contrib.django.sharing.pooling import release_pooled_connections
from orbit_sdk.contrib.django.worker.failures import FailedTasks, check_outbox_database
from orbit_sdk.contrib.django.worker.followers import FollowUpEnqueuer
from orbit_sdk.contrib.django.worker.polling import in_turn, poll
from orbit_sdk.tasks.endings import CHECK_SECONDS, Watcher
from orbit_sdk.tasks.follow_ups import ON_FAILURE, ON_SETTLED, OPTIONS

IDLE_SECONDS = 1.0


class FollowUps:
    """Follows up the tasks of the backend `alias`, and those of `apps`.

    `names_with(option)` is called repeatedly, because the worker may import more tasks.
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
        # Only processes with the same abilities share a lease, or old code could keep the job from new code.
        kind = f"on_settled:{destination_of(self._alias)}"
        with closing(Lease(lambda: job_name(kind, self._client.credentials, self._abilities()))) as lease:
            poll(
                stopping,
                lambda: in_turn(lease, self._check),
                "enqueue on_settled tasks or on_failure tasks",
                release=release_pooled_connections,
                shares_connection=True,
            )

    def _abilities(self) -> list[str]:
        names = [f"{option}:{name}" for option in OPTIONS for name in self._names_with(option)]
        with_versions = [key for app in self._apps for key in app.tasks]
        return names + with_versions if names else []

    def _check(self) -> float:
        return 0.0 if self.run_once(is_routine=True) >= ENDINGS_MAX else CHECK_SECONDS

    def run_once(self, *, is_routine: bool = False) -> int:
        """Handle one page of each kind, and return how many endings there were."""
        return self._settlements.run_once() + self.failures.run_once(is_routine=is_routine)

    def catch_up(self) -> None:
        while self.run_once() >= ENDINGS_MAX:
            pass
