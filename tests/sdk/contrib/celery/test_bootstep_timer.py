"""The timer that bootsteps get."""

from unittest.mock import Mock

from kombu.asynchronous.timer import Timer

from orbit_sdk.contrib.celery.worker.bootsteps import run_timer


def test_a_timer_without_entries_sleeps():
    stopping = Mock()

    run_timer(Timer(), stopping)

    assert stopping.wait.call_args.args[0] > 0
