"""A background job works, recovers, or stops its worker."""

import threading

import pytest

from orbit_sdk import OrbitError
from orbit_sdk.worker.running import background
from orbit_sdk.worker.running.background import in_background
from tests.support.waiting import eventually


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(background, "RESTART_SECONDS", 0.001)
    monkeypatch.setattr(background, "WATCH_SECONDS", 0.01)


@pytest.mark.parametrize("error", [ValueError, SystemExit])
def test_a_job_that_crashes_is_logged_and_restarted(error, caplog):
    errors, recovered = [error("once")], threading.Event()

    def job(stopping):
        if errors:
            raise errors.pop()
        recovered.set()

    with in_background(job):
        eventually(recovered.is_set)

    assert f"{error.__name__}: once" in caplog.text


def test_a_job_that_keeps_crashing_ends_the_block():
    failed = threading.Event()

    with pytest.raises(OrbitError, match="crashed 5 times"), in_background(lambda _: 1 / 0, on_failure=failed.set):
        eventually(failed.is_set)


def test_a_job_that_hangs_ends_the_block_unlike_one_that_waits_or_is_done(monkeypatch):
    monkeypatch.setattr(background, "HANG_SECONDS", 0.5)
    failed, released = threading.Event(), threading.Event()

    def blocked(stopping):
        released.wait()

    jobs = (lambda stopping: stopping.wait(), lambda stopping: None, blocked)
    with pytest.raises(OrbitError, match="blocked has hung"), in_background(*jobs, on_failure=failed.set):
        eventually(failed.is_set)
    released.set()


def test_a_failure_needs_no_poll_and_is_reported_until_the_block_ends(monkeypatch):
    monkeypatch.setattr(background, "WATCH_SECONDS", 3600)
    monkeypatch.setattr(background, "REMIND_SECONDS", 0.01)
    calls = []

    with pytest.raises(OrbitError), in_background(lambda _: 1 / 0, on_failure=lambda: calls.append(1)):
        eventually(lambda: len(calls) > 1)
