"""An in-memory Orbit for the tests of a program or a Django project."""

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from orbit_sdk.app import App
from orbit_sdk.client import in_memory
from orbit_sdk.client.queue_names import make_missing_queues
from orbit_sdk.errors import ConfigError
from orbit_sdk.states import Policy
from orbit_sdk.testing.simulation.orbit import SimulatedOrbit
from orbit_sdk.worker.databases.django_connections import is_in_a_django_project
from orbit_sdk.worker.handling.handlers import Handlers
from orbit_sdk.worker.project_parts import project_part
from orbit_sdk.worker.running.event_loops import is_in_event_loop
from orbit_sdk.worker.worker import Worker


class EnqueuedCall(NamedTuple):
    """The arguments of one call, as they were passed to `enqueue()`."""

    args: tuple[Any, ...]
    kwargs: dict[str, Any]


class InMemoryOrbit(SimulatedOrbit):
    """A client with its own in-memory Orbit, for tests.

    It has the methods of `OrbitClient`, and can simulate failures:

        orbit = InMemoryOrbit(queues=["reports"])
        orbit.lose_next_answer()
        with pytest.raises(ConnectionLost):
            orbit.submit_task("k", task)
        assert orbit.submit_task("k", task).deduplicated
    """

    def run_pending(self, handlers: Worker | Handlers | App | None = None, *, limit: int | None = None) -> int:
        """Run ready tasks and their children one at a time, in scheduling order. Return the number of attempts run.

        Without `handlers`, it relays the Django project's outbox and runs the project's tasks. Tasks with no matching
        handler stay queued. It also calls the reconcile functions of UNKNOWN tasks.
        """
        if handlers is None:
            if not is_in_a_django_project():
                raise ConfigError("outside a Django project, pass your App or Worker: run_pending(app)")
            ran: int = _django_project().run_project(self, self.run_pending, self._schedule_clock, limit=limit)
            return ran
        return super().run_pending(handlers, limit=limit)

    def enqueued(self, task: Any) -> list[EnqueuedCall]:
        """Return the calls of a Django task as `(args, kwargs)`, oldest first, including those that have ended.

        It sends the project's outbox, and runs nothing. Calls that were merged into one task appear once.
        """
        if not hasattr(task, "module_path"):
            raise TypeError(f"task must be a Django task, not {type(task).__name__}")
        if is_in_event_loop():
            raise ConfigError("enqueued() reads the outbox: in an async test, call it through sync_to_async")

        self._send_outbox()
        with self.store.lock:
            return [
                EnqueuedCall(*_django_project().arguments_of(task, row.document["payload"]))
                for row in self.store.tasks.values()
                if row.document["handler"] == task.module_path and not (row.replayed_from or row.superseded_by)
            ]

    def advance(self, seconds: float) -> None:
        """Advance the clock used for delays, backoff, deadlines and schedules.

        A Django project's outbox is sent first, so that the time also passes for tasks that were just enqueued.
        """
        self._send_outbox()
        super().advance(seconds)

    def become_unknown(self, task_id: str) -> None:
        """Simulate losing the worker during a task that is not safe to repeat. `task_id` can be a result's `id`."""
        self._send_outbox()
        super().become_unknown(task_id)

    def _send_outbox(self) -> None:
        may_query = not is_in_event_loop()  # Django refuses a query in an event loop.
        has_entries = self in in_memory.with_outbox_entries  # A test that has written none may have no database.
        if has_entries and may_query:
            _django_project().relay_outbox(self)


@contextmanager
def orbit_in_memory(*, policy: Policy | str | None = None) -> Iterator[InMemoryOrbit]:
    """Make every App and `TASKS` backend use an in-memory Orbit inside the `with` block.

    `policy` defaults to the POLICY option of a Django project's main backend, or else to AGED.
    Queues are created on first use. At the end, it warns about a requested worker crash that did not happen.
    """
    orbit = InMemoryOrbit(policy=_default_policy() if policy is None else policy)
    make_missing_queues(orbit)
    before, in_memory.orbit = in_memory.orbit, orbit
    try:
        yield orbit
    finally:
        in_memory.orbit = before
    for step, _ in orbit.faults.deaths:
        # The test would otherwise pass without the crash that it is meant to check.
        message = f"No worker died at the step {step!r}. Check the name in die_after() or die_before_report()."
        warnings.warn(message, RuntimeWarning, stacklevel=3)


def _default_policy() -> Policy:
    policy_in_settings = project_part("testing_policy") if is_in_a_django_project() else None
    policy: Policy | None = policy_in_settings() if policy_in_settings else None
    return policy or Policy.AGED


def _django_project() -> Any:
    """Return the module `orbit_sdk.contrib.django.testing`."""
    module = project_part("testing")
    if module is None:
        raise ConfigError('add "orbit_sdk.contrib.django" to INSTALLED_APPS to test the project\'s tasks')
    return module
