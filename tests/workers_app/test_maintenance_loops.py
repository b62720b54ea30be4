"""The loops themselves: pace, outages, stopping. What they do to tasks is in test_leases.py and tests/tasks_app."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import pytest
from django.db import OperationalError

from tasks_app import overload, periodic
from tasks_app.periodic import Loop
from tests.support.waiting import eventually
from workers_app.maintenance import Maintenance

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
    started: list[Maintenance] = []

    def start(*loops: Loop) -> Maintenance:
        made = Maintenance(loops)
        made.start()
        started.append(made)
        return made

    yield start
    for one in started:
        one.stop(wait_seconds=10)
        assert not any(loop.is_running for loop in one._loops)


def test_loop_works_again_and_again(run, work: Work) -> None:
    run(Loop("l", 0.01, work))
    eventually(lambda: work.calls >= 5)


def test_full_batch_is_followed_by_the_next_without_a_pause(run, work: Work) -> None:
    work.batches = 10
    run(Loop("l", 0.05, work))
    eventually(lambda: work.batches <= 0)
    assert work.calls >= 10


def test_one_go_has_a_bound(run, work: Work) -> None:
    work.batches = 10**9
    stopped = run(Loop("l", 0.01, work))
    eventually(lambda: work.calls > periodic.BATCHES_MAX)
    stopped.stop(wait_seconds=10)


def test_loop_that_hangs_does_not_hold_another_up(run, work: Work) -> None:
    gate = threading.Event()
    run(Loop("stuck", 0.01, lambda: gate.wait(10)), Loop("free", 0.01, work))
    eventually(lambda: work.calls >= 5)
    gate.set()


def test_outage_is_one_line_and_the_return_another(run, work: Work, monkeypatch) -> None:
    said: list[str] = []
    monkeypatch.setattr(periodic.telemetry, "loop_failing", lambda name, error: said.append(f"{name} fails"))
    monkeypatch.setattr(periodic.telemetry, "loop_recovered", lambda name: said.append(f"{name} works"))
    monkeypatch.setattr(periodic, "_pause", lambda seconds, failures: 0.01)
    work.error = OperationalError(2003, "cannot connect")
    run(Loop("l", 0.01, work))
    eventually(lambda: work.calls >= 5)
    assert said == ["l fails"]
    work.error = None
    eventually(lambda: len(said) == 2)
    assert said == ["l fails", "l works"]


def test_pause_grows_with_every_failure_up_to_its_bound_and_has_jitter() -> None:
    for failures, seconds in ((0, 1), (1, 2), (2, 4), (3, 8), (10, periodic.PAUSE_SECONDS_MAX)):
        pauses = [periodic._pause(1.0, failures) for _ in range(50)]
        assert seconds * 0.8 <= min(pauses) < max(pauses) <= seconds * 1.2


def test_a_loop_with_much_to_do_pauses_between_its_parts_in_overload(
    run, work: Work, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []
    work.batches = 3
    loop = Loop("test", 0.01, work)
    monkeypatch.setattr(loop._stopping, "wait", pauses.append)
    monkeypatch.setattr(overload, "is_heavy", True)
    run(loop)
    eventually(lambda: work.calls > 3)
    assert len(pauses) == 2, "after the last part there is nothing to pause for"
