"""Lists the periodic work of a node. Each job has its own thread, so that retention never delays a sweep.

A job returns True if more work remains. `IdlePoll` asks in one statement which loops have work, so that idle loops need
not query the database. A loop still checks its own rows, so the poll may report too much, but never too little.

The poll covers only the jobs in `loops`. The other loops have functions of their own, which `roles.py` calls.
"""

import threading
import time
from collections.abc import Callable, Collection, Sequence
from itertools import count
from math import ceil, inf
from typing import Final

from django.conf import settings
from django.db import connections

from tasks_app.databases.bookmarks import bookmarks
from tasks_app.databases.transactions import Tx, reading
from tasks_app.databases.upkeep import StatisticsRefresh
from tasks_app.domain.alerts.sending import Alerts, next_alert_sql
from tasks_app.domain.core.sweeps import sweeps
from tasks_app.domain.core.sweeps.sweeps import Sweeper
from tasks_app.domain.fairness import deferred
from tasks_app.domain.operators import bulk
from tasks_app.domain.plans import firing
from tasks_app.domain.reports import throughput
from tasks_app.domain.reports.task_names import names_of
from tasks_app.domain.retention import Retention
from tasks_app.domain.sequences.sequences import recheck_expected
from tasks_app.domain.upkeep import count_parts, observation
from tasks_app.domain.upkeep.erasure import erase_due
from tasks_app.domain.upkeep.fairness_keys import KeyUpkeep, RankWriter
from tasks_app.domain.upkeep.rechecks import RECHECK_BATCH, recheck_resource_keys, recheck_sequences
from tasks_app.domain.webhooks.deliveries import Deliveries, deliver, due
from tasks_app.domain.workflows.children import ParentWaker
from tasks_app.observability import telemetry
from tasks_app.observability.task_metrics import recorder
from tasks_app.runtime.overload import UNLOADED, Load
from tasks_app.runtime.periodic import Loop
from workers_app import sessions

COUNTING_STOP_SECONDS = 1.0  # a shutdown waits no longer for the database to store the last counts
FOLDING_STOP_SECONDS = 3.0  # the same for the last runs of `folding` and `ranking`

POLL_SECONDS: Final = 0.5  # the shortest interval of any loop, so that none is delayed
_ALWAYS_POLLED: Final = ("resource keys",)  # Every poll asks about this loop, because tasks wait for its work.
# The loop "resource keys" also rechecks a sequence for its next task, at the sequence's `recheck_at`. A server that
# sets this time also sets its in-memory flag `recheck_expected`. But the time may have been set by a management
# command, or by a server that has since stopped, so every tenth poll reads the table.
_SEQUENCES_PERIOD: Final = 10


def loops(load: Load = UNLOADED) -> list[Loop]:
    parents, sweeper = ParentWaker(), Sweeper(load)
    jobs = [
        Loop("children", 1.0, parents.step, wake=parents.wakeup, load=load),
        Loop("sweep", 0.5, sweeper.step, wake=sweeper.wakeup, load=load, due_at=sweeps.next_due_at),
        Loop("resource keys", 1.0, _recheck_keys_and_sequences, load=load),
        Loop("fairness keys", 2.0, KeyUpkeep().step, load=load),
        # A plan is a schedule. Once one has fired, more may be due.
        Loop("plans", 0.5, lambda: firing.fire_due(load) > 0, load=load),
        Loop("webhooks", 1.0, Deliveries().step, load=load),
        Loop("erasure", 1.0, erase_due, load=load),
        Loop("bulk operations", 2.0, bulk.run_step, load=load),
        Loop("observation", 5.0, _observe, load=load),
        Loop("alerts", 5.0, Alerts().step, load=load),
        Loop("statistics", 30.0, StatisticsRefresh().step, load=load),
        Loop("sessions", 60.0, _prune_sessions, load=load),
        Loop("retention", 120.0, Retention().step, load=load, paces_itself=True),
    ]
    return [*jobs, Loop("idle poll", POLL_SECONDS, IdlePoll(jobs).step, load=load)]


def counting(load: Load = UNLOADED) -> Loop:
    """Stores the throughput counts. Stop it after everything that changes tasks."""
    return Loop("throughput", throughput.STORE_SECONDS, throughput.store, load=load, runs_at_stop=True)


def naming(load: Load = UNLOADED) -> Loop:
    """Looks up queue and handler names for the metrics. That is rare, so it keeps no connection."""

    def step() -> None:
        recorder.name_waiting(names_of)
        connections.close_all()

    return Loop("task names", 60.0, step, wake=recorder.needs_names, load=load, runs_at_stop=True)


def folding(incarnation: str, load: Load = UNLOADED) -> Loop:
    """Adds to each queue's row the task counts that servers keep in separate rows, to avoid locking it.

    `incarnation` is the ID of this run of the server.
    """
    return Loop("count parts", count_parts.STEP_SECONDS, count_parts.PartUpkeep(incarnation).step, load=load)


def ranking(load: Load = UNLOADED) -> Loop:
    """Writes the changes to the order of fairness keys that claims have kept in memory. Only a change wakes it."""
    writer, wakeup = RankWriter(), deferred.unwritten.wakeup
    return Loop("key ranks", inf, writer.step, wake=wakeup, load=load, runs_at_stop=True, last_work=writer.write)


def bookmarking(load: Load = UNLOADED) -> Loop:
    """Finds where index scans can start, so that they skip PostgreSQL's dead rows."""
    return Loop("bookmarks", settings.ORBIT.scan_cycle_ms / 1000, bookmarks.refresh, load=load)


def catch_up(seconds: float) -> None:
    """Runs the slower jobs now. With `--burst`, the server may stop before their loops have come round."""
    ends_at = time.monotonic() + seconds
    jobs: dict[str, Callable[[], bool | None]] = {
        "erasure": erase_due,
        "webhooks": _deliver_webhooks,
        "alerts": Alerts().step,
        "bulk operations": bulk.run_step,
        "fairness keys": KeyUpkeep().step,
        "observation": _observe,
        "statistics": StatisticsRefresh().step,
        "sessions": _prune_sessions,
        "retention": Retention(lease_seconds=seconds).step,
    }

    def run(name: str) -> None:
        try:
            while time.monotonic() < ends_at and jobs[name]():
                pass
        except Exception as error:
            telemetry.loop_failing(name, error)
        finally:
            connections.close_all()

    threads = [threading.Thread(target=run, args=[name], name=f"orbit-{name}", daemon=True) for name in jobs]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0.0, ends_at - time.monotonic()))


def _recheck_keys_and_sequences() -> bool:
    return recheck_resource_keys() + recheck_sequences() >= RECHECK_BATCH


def _prune_sessions() -> bool:
    return sessions.prune() >= sessions.PRUNE_BATCH


def _deliver_webhooks() -> None:
    for webhook in due():
        deliver(webhook)


def _observe() -> None:
    # An observation measures the system for `/metrics`. The result is dropped, as it does not mean that work remains.
    observation.observe_if_due()


class IdlePoll:
    """Asks about each loop only as often as it would run, because the database must plan every subquery."""

    def __init__(self, loops: Sequence[Loop]) -> None:
        self._periods = {
            loop: 1 if loop.name in _ALWAYS_POLLED else ceil(loop.seconds / POLL_SECONDS) for loop in loops
        }
        self._steps = count()

    def step(self) -> None:
        poll_number = next(self._steps)
        due = [loop for loop, period in self._periods.items() if poll_number % period == 0]
        poll(due, with_sequences=poll_number % _SEQUENCES_PERIOD == 0)


def poll(loops: Sequence[Loop], *, with_sequences: bool = True) -> None:
    """Finds out which loops are idle, and marks them.

    If the query fails, none counts as idle. Otherwise, one locked table would stop them all.
    """
    idle: set[str] = set()
    try:
        idle = idle_loops({loop.name for loop in loops}, with_sequences=with_sequences)
    finally:
        for loop in loops:
            loop.set_idle(loop.name in idle)


def idle_loops(among: Collection[str] | None = None, *, with_sequences: bool = True) -> set[str]:
    with reading() as tx:
        queries = [(name, select) for name, select in _due_times(tx) if among is None or name in among]
        if recheck_expected.is_set():
            queries.append(("resource keys", "SELECT 0"))
        elif with_sequences:
            queries.append(("resource keys", _earliest("orbit_sequence", "recheck_at")))
        names, selects = zip(*queries, strict=True)
        ((now_us, *times),) = tx.rows(f"SELECT {tx.now_sql}, " + ", ".join(f"({select})" for select in selects))
    due = {name for name, due_at in zip(names, times, strict=True) if due_at is not None and due_at <= now_us}
    return set(names) - due


def _due_times(tx: Tx) -> list[tuple[str, str]]:
    """Pairs a loop's name with a query for the time from which it has work. 0 means now, and NULL means never.

    A loop with several queries has work if any of them is due. A loop that is not listed is never idle.
    """
    return [
        ("sweep", sweeps.next_sweep_sql(tx)),
        ("children", "SELECT 0 FROM orbit_wait WHERE child_id > '' ORDER BY child_id LIMIT 1"),
        ("resource keys", _earliest("orbit_resource_key", "recheck_at")),
        ("fairness keys", _earliest("orbit_fairness_key", "expires_at")),
        ("fairness keys", "SELECT 0 FROM orbit_queue WHERE has_fairness_keys LIMIT 1"),
        ("plans", _earliest("orbit_plan", "next_fire_at")),
        ("webhooks", "SELECT 0 FROM orbit_webhook WHERE paused_at IS NULL LIMIT 1"),
        ("erasure", _earliest("orbit_erasure", "due_at")),
        ("bulk operations", _earliest("orbit_bulk_operation", "run_at")),
        # An empty table means that the first observation is due now.
        ("observation", "SELECT COALESCE(MIN(due_at), 0) FROM orbit_observation"),
        ("alerts", next_alert_sql(tx)),
    ]


def _earliest(table: str, column: str) -> str:
    return f"SELECT MIN({column}) FROM {table} WHERE {column} IS NOT NULL"
