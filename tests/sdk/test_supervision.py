"""What the supervisors of servers and workers share."""

import signal
import socket
import time
from collections.abc import Iterator

import pytest

from orbit_sdk.contract.supervision import Backoff, Child, socket_to_child


@pytest.fixture
def child() -> Iterator[Child]:
    with socket_to_child() as (link, descriptor):
        started = Child(["cat"], link, stdin=descriptor)
    with started, link:
        yield started


def test_the_delay_doubles_until_a_run_is_stable():
    backoff = Backoff()
    assert [backoff.delay_after(3) for _ in range(8)] == [0.5, 1, 2, 4, 8, 16, 30, 30]
    assert [backoff.delay_after(3600), backoff.delay_after(3)] == [0.5, 1]


def test_a_child_that_is_asked_to_stop_sees_its_link_close(child):
    child.ask_to_stop()
    assert child.wait_or_kill(60) == 0


def test_a_child_that_does_not_stop_in_time_is_killed(child):
    assert child.wait_or_kill(0) == -signal.SIGKILL


def test_the_time_in_which_the_supervisor_was_frozen_is_no_silence(child, monkeypatch):
    monkeypatch.setattr(time, "monotonic", lambda: child.started_at + 3600)
    child.count_silence(5)
    assert child.silent_seconds == 5


def test_a_failed_start_leaves_no_socket_open(tmp_path):
    with pytest.raises(FileNotFoundError), socket_to_child(socket.SOCK_DGRAM) as (link, descriptor):
        Child([str(tmp_path / "missing")], link, stdin=descriptor)
    assert link.fileno() == -1
