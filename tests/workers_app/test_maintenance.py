"""The loops of maintenance: pace, outages, stopping. What they do to tasks is in test_leases.py and tests/tasks_app."""

import threading
import time
from collections.abc import Iterator
from unittest.mock import Mock

import pytest
from django.db import OperationalError

from orbit_project.serving.maintenance import loops
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.plans import plans
from tasks_app.models import Plan
from tasks_app.runtime import periodic
from tasks_app.runtime.overload import Load
from tasks_app.runtime.periodic import Loop
from tests.support.domain.plans import definition
from tests.support.waiting import eventually
from tests.tasks_app.factories import Tenant, now, rows_of

pytestmark = pytest.mark.usefixtures("no_database")


class Work:
    """Counts its calls; fails while `error` is set; has more to do for `batches` calls."""

    def __init__(self) -> None:
        self.calls = 0
        self.error: Exception | None = None
        self.batches = 0

    def __call__(self) -> bool:
        self.calls += 1
        if self.error is not None:
            raise self.error
        self.batches -= 1
        return self.batches > 0


@pytest.fixture
def work() -> Work:
    return Work()


@pytest.fixture
def run() -> Iterator:  # type: ignore[type-arg]
    """Runs loops that are stopped with the test."""
    started: list[Loop] = []

    def start(*loops: Loop) -> None:
        for loop in loops:
            loop.start()
            started.append(loop)

    yield start
    periodic.stop_all(started, wait_seconds=10)
    assert not any(loop.is_running for loop in started)


def test_time_has_a_loop_for_everything_it_does() -> None:
    of_tasks = {"sweep", "children", "resource keys", "fairness keys", "plans", "webhooks"}
    of_the_database = {"observation", "statistics", "sessions", "retention"}
    assert {loop.name for loop in loops()} >= of_tasks | of_the_database
    paces = {loop.name: loop.seconds for loop in loops()}
    assert max(paces["sweep"], paces["plans"]) <= 1.0, "what is late shows within 2 s"


def test_a_plan_whose_time_has_come_is_fired(tenant: Tenant, run) -> None:
    run(*(loop for loop in loops() if loop.seconds <= 1))
    plan = plans.create(tenant.principal, "p", definition(tenant), actor=SYSTEM).plan
    Plan.objects.filter(pk=plan.plan_id).update(next_fire_at=now())
    (firing,) = eventually(lambda: rows_of("orbit_plan_firing", "plan_id = %s", [plan.plan_id]))
    assert firing.status == "ACCEPTED"


def test_full_batch_is_followed_by_the_next_without_a_pause(run, work: Work) -> None:
    work.batches = 10
    run(Loop("l", 0.05, work))
    eventually(lambda: work.batches <= 0)
    assert work.calls >= 10


def test_one_go_has_a_bound(run, work: Work) -> None:
    work.batches = 10**9
    run(Loop("l", 0.01, work))
    eventually(lambda: work.calls > periodic.BATCHES_MAX)


def test_loop_that_hangs_does_not_hold_another_up(run, work: Work) -> None:
    gate = threading.Event()
    run(Loop("stuck", 0.01, lambda: gate.wait(10)), Loop("free", 0.01, work))
    eventually(lambda: work.calls >= 5)
    gate.set()


def test_a_last_run_that_hangs_does_not_hold_up_the_stop(run) -> None:
    began, gate = threading.Event(), threading.Event()

    def hang() -> None:
        began.set()
        gate.wait()

    loop = Loop("l", 3600, hang, runs_at_stop=True)
    run(loop)
    try:
        loop.stop(wait_seconds=0.01)
        eventually(began.is_set)
        assert loop.is_running
    finally:
        gate.set()


@pytest.mark.parametrize(("runs_at_stop", "calls"), [(False, 0), (True, 1)])
def test_a_last_run_is_optional_and_is_not_retried(run, work: Work, runs_at_stop: bool, calls: int) -> None:
    work.error = OperationalError(2003, "cannot connect")
    loop = Loop("l", 3600, work, runs_at_stop=runs_at_stop)
    run(loop)
    loop.ask_to_stop()
    eventually(lambda: not loop.is_running)
    assert work.calls == calls


def test_outage_is_one_line_and_the_return_another(run, work: Work, monkeypatch) -> None:
    logged: list[str] = []
    monkeypatch.setattr(periodic.telemetry, "loop_failing", lambda name, error: logged.append(f"{name} fails"))
    monkeypatch.setattr(periodic.telemetry, "loop_recovered", lambda name: logged.append(f"{name} works"))
    monkeypatch.setattr(periodic, "_pause", lambda seconds, failures: 0.01)
    work.error = OperationalError(2003, "cannot connect")
    run(Loop("l", 0.01, work))
    eventually(lambda: work.calls >= 5)
    assert logged == ["l fails"]
    work.error = None
    eventually(lambda: len(logged) == 2)
    assert logged == ["l fails", "l works"]


def test_a_loop_survives_thousands_of_consecutive_failures(run, work: Work, monkeypatch) -> None:
    monkeypatch.setattr(periodic, "PAUSE_SECONDS_MAX", 0.0)
    work.error = OperationalError(2003, "cannot connect")
    loop = Loop("l", 0.01, work)
    run(loop)
    eventually(lambda: work.calls > 2000 or not loop.is_running)
    assert loop.is_running


def test_pause_grows_with_every_failure_up_to_its_bound_and_has_jitter() -> None:
    for failures, seconds in ((0, 1), (1, 2), (2, 4), (3, 8), (10, periodic.PAUSE_SECONDS_MAX)):
        pauses = [periodic._pause(1.0, failures) for _ in range(50)]
        assert seconds * 0.8 <= min(pauses) < max(pauses) <= seconds * 1.2


def test_a_loop_survives_a_connection_that_cannot_be_closed(run, work: Work, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse() -> None:
        if work.calls == 1:
            work.calls += 1
            raise OperationalError(2006, "already closed")

    monkeypatch.setattr(periodic, "PAUSE_SECONDS_MAX", 0.0)
    monkeypatch.setattr(periodic, "close_old_connections", refuse)
    work.error = OperationalError(2013, "lost connection")
    loop = Loop("l", 0.01, work)
    run(loop)
    eventually(lambda: work.calls > 2 or not loop.is_running)
    assert loop.is_running


def test_a_loop_with_much_to_do_pauses_between_its_parts_in_overload(
    run, work: Work, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []
    work.batches = 3
    loop = Loop("test", 0.01, work, load=Load(is_heavy=True))
    monkeypatch.setattr(loop._stopping, "wait", pauses.append)
    run(loop)
    eventually(lambda: work.calls > 3)
    assert len(pauses) == 2, "after the last part there is nothing to pause for"


def test_an_idle_loop_runs_once_and_then_only_when_it_is_woken(run, work: Work, monkeypatch) -> None:
    monkeypatch.setattr(periodic, "IDLE_SECONDS_MAX", 3600)
    wake, busy = threading.Event(), Work()
    loop = Loop("idle", 0.001, work, wake=wake)
    loop.set_idle(True)
    run(loop, Loop("busy", 0.001, busy))
    eventually(lambda: work.calls and busy.calls > 20)
    assert work.calls == 1
    wake.set()
    eventually(lambda: work.calls == 2)


def test_a_loop_that_skipped_a_run_catches_up_without_waiting(run, work: Work, monkeypatch) -> None:
    monkeypatch.setattr(periodic, "IDLE_SECONDS_MAX", 3600)
    pauses = [3600, 3600, 0, 0]
    monkeypatch.setattr(periodic, "_pause", lambda seconds, failures: pauses.pop())
    loop = Loop("l", 3600, work)
    loop.set_idle(True)
    run(loop)
    eventually(lambda: len(pauses) == 1)
    loop.set_idle(False)
    eventually(lambda: work.calls == 2)


def test_an_idle_loop_runs_again_if_its_poll_hangs(run, work: Work, monkeypatch) -> None:
    monkeypatch.setattr(periodic, "IDLE_SECONDS_MAX", 0.05)
    loop = Loop("l", 0.001, work)
    loop.set_idle(True)
    run(loop)
    eventually(lambda: work.calls > 2)


def test_an_idle_loop_sleeps_through_its_intervals_until_it_has_work(run, work: Work, monkeypatch) -> None:
    monkeypatch.setattr(periodic, "IDLE_SECONDS_MAX", 3600)
    wake, busy = Mock(wraps=threading.Event()), Work()
    loop = Loop("idle", 0.001, work, wake=wake)
    loop.set_idle(True)
    run(loop, Loop("busy", 0.001, busy))
    eventually(lambda: work.calls and busy.calls > 20)
    assert wake.wait.call_count <= 3
    loop.set_idle(False)
    eventually(lambda: work.calls > 2)


def test_a_loop_runs_when_known_work_is_due_before_its_interval_ends(work: Work, run) -> None:
    run(Loop("due", 3600, work, due_at=time.monotonic))

    eventually(lambda: work.calls >= 2)


def test_an_idle_loop_runs_when_known_work_is_due(work: Work, run) -> None:
    loop = Loop("due", 3600, work, due_at=lambda: 0.0)
    loop.set_idle(True)
    run(loop)

    eventually(lambda: work.calls >= 3, 10)
