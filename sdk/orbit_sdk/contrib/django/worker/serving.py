"""Assembles what `manage.py orbit` runs: the worker, and one copy of each background job.

After its queries, a thread calls `release_pooled_connections()`, so that it keeps no pooled connection while it waits.
"""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from django.db import Error as DatabaseError
from django.db import close_old_connections
from django.db.models import Exists, Max, OuterRef

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.client.queue_names import make_missing_queues, with_queue_lookup
from orbit_sdk.contract.outbox.orbit import LONGEST_DELAY_SECONDS
from orbit_sdk.contrib.django.defining.queue_limits import apply_limits, declared_limits, report_unlisted_limits
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry, OutboxState
from orbit_sdk.contrib.django.outbox import clock
from orbit_sdk.contrib.django.outbox.entries import database
from orbit_sdk.contrib.django.relay.delegation import Delegation
from orbit_sdk.contrib.django.relay.relay import Relay
from orbit_sdk.contrib.django.server import connection, production
from orbit_sdk.contrib.django.server.discovery import following_transport, node_finder
from orbit_sdk.contrib.django.server.guards import guard_for
from orbit_sdk.contrib.django.sharing.destinations import destination_of
from orbit_sdk.contrib.django.sharing.leases import SharedJobLease
from orbit_sdk.contrib.django.sharing.pooling import release_pooled_connections
from orbit_sdk.contrib.django.worker.admin_mail import AdminMail, UnknownTasks
from orbit_sdk.contrib.django.worker.database_watch import DatabaseWatch
from orbit_sdk.contrib.django.worker.follow_ups import FollowUps
from orbit_sdk.contrib.django.worker.record_pruning import RecordPruner
from orbit_sdk.contrib.django.worker.schedules import project_schedules
from orbit_sdk.contrib.django.worker.task_worker import ProjectTasks, TaskLibrary
from orbit_sdk.contrib.django.worker.unserved import UnservedTasks
from orbit_sdk.credentials import LookupDenied
from orbit_sdk.errors import ConfigError, InvalidRequest, OrbitError
from orbit_sdk.worker.databases.guard import guard_connections, own_statements
from orbit_sdk.worker.handling.flows import FLOW_HANDLER, FLOW_VERSION, run_flow
from orbit_sdk.worker.running.background import Job, in_background
from orbit_sdk.worker.supervision.burst import Burst
from orbit_sdk.worker.supervision.health import Health
from orbit_sdk.worker.worker import ExtensibleWorker

CONNECT_SECONDS = 2.0  # between two tries to reach Orbit at the start

SEND_SECONDS = 2.0
# A relay postpones an entry that it cannot send. This is how far ahead `send` waits for such entries, and how long
# after the last one's due time it gives up.
POSTPONED_MAX = timedelta(seconds=2 * LONGEST_DELAY_SECONDS)


class ProjectService:
    """The worker and the jobs of one backend. `warn` receives messages for the operator. Close `client` after use."""

    def __init__(self, alias: str, warn: Callable[[str], None], libraries: list[TaskLibrary] | None = None) -> None:
        self._alias = alias
        self._warn = warn
        self._tasks = ProjectTasks(alias, libraries)
        self._tasks.check_decorators()
        credentials = connection.find_credentials(self._tasks.backend.options)
        release_pooled_connections()
        # With NODE, the transport finds the server again if its address changes.
        self.client = OrbitClient.from_credentials(
            credentials, transport=following_transport(self._tasks.backend.options)
        )
        make_missing_queues(self.client)

    def warn_if_policy_differs(self) -> None:
        """Warn if the namespace's policy is not the POLICY option, for which the backend converts priorities."""
        credentials, assumed = self.client.credentials, self._tasks.backend.policy
        if credentials.policy in (None, assumed):
            return
        advice = f"Set POLICY to {credentials.policy}"
        if connection.is_development_node(credentials):
            advice += f", or stop this command and delete {connection.FOLDER} to start with an empty {assumed} server"
        self._warn(
            f"POLICY in TASKS is {assumed}, but the namespace uses {credentials.policy}, so tasks can get the wrong "
            f"priority or be refused. {advice}"
        )

    def background_jobs(
        self,
        health: Health,
        *,
        has_relay: bool,
        is_burst: bool = False,
        is_saturated: Callable[[], bool] = lambda: False,
        is_draining: Callable[[], bool] = lambda: False,
    ) -> list[Job]:
        """Return the jobs that need no worker. A supervisor runs them, so they continue while a worker is replaced.

        `is_saturated` says whether the worker has no free slot. The relay then gathers larger batches.
        """
        jobs: list[Job] = [
            self._follow_ups(has_relay=has_relay).run,
            # One `AdminMail` is for unknown outcomes and one for failures, because threads cannot share one.
            UnknownTasks(self.client, AdminMail(self.client, self._tasks.backend.options, self._alias)).run,
            AdminMail(self.client, self._tasks.backend.options, self._alias).run,
            DatabaseWatch(is_routine=has_relay).run,
            RecordPruner(self.client).run,
            project_schedules(self._tasks, self.client).run,
        ]
        # A burst calls the relay itself.
        if has_relay and not is_burst:
            relay = self._relay()
            lease_name = f"relay:{destination_of(self._alias)}"
            lease = SharedJobLease(lambda: lease_name, is_draining=is_draining)
            connect = production.link_for_outbox(self._alias)
            server = None if connect is None else Delegation(connect)
            jobs.append(
                partial(relay.run, report=health.record_round, is_saturated=is_saturated, _lease=lease, _server=server)
            )
        return jobs

    def burst(self, worker: ExtensibleWorker, health: Health, *, has_relay: bool) -> Burst:
        """Return the job that ends a burst.

        The command may exit before the other jobs' next turn, so this one finishes their work, as `chores`.
        """
        mail = AdminMail(self.client, self._tasks.backend.options, self._alias)
        # These bring a library's own records up to date. `Burst` also runs them between tasks.
        updates = [partial(library.catch_up, self.client) for library in self._tasks.libraries]
        chores: list[Callable[[], object]] = [
            UnservedTasks(self.client, worker, self._alias).check_all,
            mail.send_next,
            mail.send_failures,
            lambda: sum(RecordPruner(self.client).delete_batches()),  # `sum` exhausts the generator.
            *updates,
            # A library can have tasks that poll, such as Celery's `chord_unlock`. Each gets one more run.
            *(partial(library.wait_for_polls, self.client) for library in self._tasks.libraries),
            self._follow_ups(has_relay=has_relay).catch_up,
        ]
        burst = Burst(self.client, worker, health, chores=[partial(with_database, chore) for chore in chores])
        burst.updates = [partial(with_database, update) for update in updates]
        if has_relay:
            relay = self._relay()
            burst.send = partial(with_database, BurstOutbox(relay, self._alias).send)
            burst.finish = partial(with_database, relay.erase_ended)
        return burst

    def _follow_ups(self, *, has_relay: bool = False) -> FollowUps:
        return FollowUps(self.client, self._alias, self._tasks.names_with, self._tasks.apps, has_relay=has_relay)

    def _relay(self) -> Relay:
        """Return a relay that refuses to send if the project's database is an unconfirmed copy of another."""
        guard = guard_for(self.client.credentials, self._alias)
        return Relay(self.client, backend=self._alias, before_round=guard.require_original)

    def may_relay(self) -> bool:
        actions = self.client.credentials.actions  # empty if there is no credentials file
        if actions and "tasks:submit" not in actions:
            self._warn("this worker does not send the outbox, because its credential lacks tasks:submit")
            return False
        return True

    def create_worker(
        self, only_queues: Sequence[str], *, wait_seconds: float = math.inf, **options: Any
    ) -> ExtensibleWorker:
        """Wait up to `wait_seconds` for Orbit, which has the ids of the queues. Without `only_queues`, serve all."""
        options.setdefault("late_results", self._tasks.backend.options.get("LATE_RESULTS", True))

        def create() -> ExtensibleWorker:
            queues = self._checked_queues(only_queues) or self._tasks.queues or ["default"]
            return ExtensibleWorker.from_credentials(self.client.credentials, queues=queues, **options)

        worker = self._once_reachable(create, wait_seconds)
        worker.adopts_queues = not only_queues  # whether it may add the queues of tasks that it discovers later
        worker.find_nodes = node_finder(self._tasks.backend.options)
        self._tasks.register(worker.handlers)
        if not len(worker.handlers):
            self._warn("no `tasks` module of an installed app defines a task; waiting for enqueued tasks")
            # A worker must announce at least one handler, so it gets the built-in one for flows.
            worker.handlers.add(run_flow, name=FLOW_HANDLER, version=FLOW_VERSION, steps=True)
        return worker

    def apply_queue_limits(self, *, wait_seconds: float) -> None:
        declared = declared_limits(self._tasks.backend.options)
        self._once_reachable(partial(apply_limits, self.client, declared, self._warn), wait_seconds)
        report_unlisted_limits(self.client, declared, self._warn)

    def watch_failures(self, *, wait_seconds: float) -> None:
        """Ask Orbit to record the failures of tasks with `on_failure`. Call this before any task is sent or run."""
        self._once_reachable(self._follow_ups().failures.watch, wait_seconds)
        release_pooled_connections()

    def _once_reachable[T](self, call: Callable[[], T], wait_seconds: float) -> T:
        has_warned = False
        gives_up_at = time.monotonic() + wait_seconds
        while True:
            try:
                return call()
            except OrbitError as error:
                # Only the lack of a usable answer is worth a retry.
                if not error.outcome_unknown or time.monotonic() >= gives_up_at:
                    raise
                if not has_warned:
                    self._warn(f"{error}; trying again")
                has_warned = True
                time.sleep(CONNECT_SECONDS)

    def _checked_queues(self, queues: Sequence[str]) -> list[str]:
        """Refuse a name that neither the project nor Orbit knows, because a worker would create it and stay idle."""
        declared_queues = self._tasks.queues or ["default"]
        for name in queues:
            if name in declared_queues:
                continue
            # A lookup through `self.client` would create the queue.
            lookup_credentials = with_queue_lookup(connection.find_credentials(self._tasks.backend.options))
            try:
                lookup_credentials.queue_id(name)
            except InvalidRequest as error:
                if isinstance(error.__cause__, LookupDenied):
                    raise ConfigError(f"--queue: {error.reason}") from None
                names = ", ".join(sorted({*declared_queues, *lookup_credentials.queues}))
                advice = "To add a queue, list it in QUEUES of TASKS."
                raise ConfigError(f"--queue: there is no queue {name!r}. The queues are: {names}. {advice}") from None
        return list(dict.fromkeys(queues))

    @contextmanager
    def serving(self, worker: ExtensibleWorker, *, is_burst: bool = False) -> Iterator[None]:
        """Keep the libraries ready to run their tasks in `worker` during the block."""
        with ExitStack() as stack:
            for library in self._tasks.libraries:
                stack.enter_context(library.serving(worker, self.client))
                # `follow` updates the library's records. It runs here, because the project's hooks need a worker's
                # process.
                if not is_burst:
                    update_records = partial(library.follow, self.client)
                    stack.enter_context(in_background(update_records, on_failure=worker.drain))
            yield

    @contextmanager
    def discovering_tasks(self, worker: ExtensibleWorker) -> Iterator[None]:
        with in_background(UnservedTasks(self.client, worker, self._alias).run, on_failure=worker.drain):
            yield


class BurstOutbox:
    """Sends the outbox for `--burst`, and decides whether the command must still wait for it.

    An entry that Orbit keeps turning away gets one more try after the last task has ended, which may have made room.
    Commands must all be delivered, unless they wait for an entry that stays unsent.
    """

    def __init__(self, relay: Relay, alias: str) -> None:
        self._relay = relay
        entries = OutboxEntry.objects.using(database())
        self._pending = entries.filter(destination=destination_of(alias), state=OutboxState.PENDING)
        # A cancel or signal waits until its entry is sent, unless the entry was canceled.
        unsent = entries.exclude(state=OutboxState.SENT).filter(canceled_at=None, superseded_by=None)
        self._commands = OutboxCommand.objects.using(database()).filter(
            ~Exists(unsent.filter(pk=OuterRef("entry_id"))),
            state=OutboxState.PENDING,
            destination=destination_of(alias),
        )
        self._last_try_at: datetime | None = None  # when the last postponed entry gets its one more try

    def send(self, has_tasks: bool) -> bool:
        """Send what is due, and return whether anything was sent or still has a try to come."""
        made_progress = False
        ends_at = time.monotonic() + SEND_SECONDS
        while time.monotonic() < ends_at and self._relay.catch_up():
            made_progress = True
        if made_progress or has_tasks:
            self._last_try_at = None  # There may be room again later, so the last tries have not begun.
            return made_progress
        return self._awaits_last_tries()

    def _awaits_last_tries(self) -> bool:
        """Whether a command is undelivered, or a postponed entry has yet to get its last try.

        The first call fixes `_last_try_at`. An entry that fails again is postponed beyond that time, and no longer
        counts.
        """
        now = clock.now(self._pending.db)
        if self._last_try_at is None:
            due_soon = self._pending.filter(next_attempt_at__lte=now + POSTPONED_MAX)
            last_due_at = due_soon.aggregate(last=Max("next_attempt_at"))["last"]
            self._last_try_at = max(now, last_due_at or now)
        awaiting_try = self._pending.filter(next_attempt_at__lte=self._last_try_at)
        is_waiting = awaiting_try.exists() or self._commands.exists()
        if is_waiting and now > self._last_try_at + POSTPONED_MAX:
            raise OrbitError("the outbox has tasks, cancels, signals or changes of schedules that cannot be sent")
        return is_waiting


def with_database[T](function: Callable[..., T], *args: object) -> T:
    """Call `function` with a time limit on its SQL, and turn a database error into OrbitError."""
    guard_connections()
    try:
        with own_statements():
            return function(*args)
    except DatabaseError as error:
        close_old_connections()
        raise OrbitError(f"the project's database cannot be used: {error}") from error
    finally:
        release_pooled_connections()
