"""An idle worker and its supervisor sleep, and what concerns them wakes them."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from unittest.mock import Mock

import pytest

from orbit_sdk.worker.reporting.pulse import Pulse
from orbit_sdk.worker.runtime import Runtime
from orbit_sdk.worker.supervision import supervisor
from orbit_sdk.worker.supervision.process import SupervisedProcess
from tests.sdk.worker.running import holding
from tests.support.waiting import eventually

STEADY_CHILD = f"""
import os
os.write(int(os.environ["{supervisor.PULSE_VARIABLE}"]), {supervisor.BEAT_FORMAT.pack(True, 0, 3600, 3600)})
os.read(int(os.environ["{supervisor.SOCKET_VARIABLE}"]), 1)
"""


@pytest.fixture
def ticks(monkeypatch):
    states, tick = [], Pulse.tick
    monkeypatch.setattr(Pulse, "tick", lambda self, **state: states.append(state) or tick(self, **state))
    return states


@pytest.fixture
def resting(monkeypatch):
    """Set when the worker begins a rest, which lasts for an hour."""
    has_begun, rest_for = threading.Event(), Runtime._rest_for
    monkeypatch.setattr(Runtime, "_rest_for", lambda self, seconds: has_begun.set() or rest_for(self, 3600))
    return has_begun


def test_an_idle_worker_ticks_only_for_its_pulse(worker, ticks):
    holding(worker)
    counts = []
    worker.on_beat = lambda beat: beat.is_connected and counts.append(len(ticks))

    with worker:  # It may still be connecting between the first beats.
        assert eventually(lambda: any(later - earlier <= 2 for earlier, later in pairwise(counts)))


def test_a_task_restarts_the_timers_until_it_has_ended(node, worker, ticks, resting):
    release = holding(worker)
    with worker:
        eventually(resting.is_set)
        node.submit("h", None)
        eventually(lambda: sum(tick["running"] for tick in ticks) >= 2)
        resting.clear()
        release.set()
        eventually(resting.is_set)


def test_a_resting_worker_stops_when_its_supervisor_says_so(worker, resting):
    holding(worker)
    process = SupervisedProcess(Mock(), Mock(), supervisor.ProcessOptions())
    process._worker, worker._recycling = worker, process._recycling
    worker.start()
    eventually(resting.is_set)

    process.watch_supervisor()

    assert worker.join(60) == 0


def test_a_supervisor_drains_without_a_poll(worker, monkeypatch):
    monkeypatch.setattr(supervisor, "STEADY_SECONDS", 120)
    beats = []
    steady = supervisor.Supervisor([sys.executable, "-c", STEADY_CHILD], 1, Mock(), worker, beats.append)

    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(steady.run)
        try:
            eventually(lambda: beats, 60)
        finally:
            steady.drain()
        assert running.exception(60) is None
