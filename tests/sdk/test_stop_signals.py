"""Signals that follow one another closely are one request to stop."""

import signal
from types import SimpleNamespace

import pytest

from orbit_sdk.contract.stop_signals import (
    DUPLICATE_SECONDS,
    STOP_SIGNALS,
    exit_on_stop_signal,
    request_stop,
    stop_signals,
)
from tests.support.waiting import eventually


@pytest.fixture
def program(monkeypatch):
    """A program with its own signal handlers, whose clock the test sets."""
    program = SimpleNamespace(now=0.0, handled=[])
    monkeypatch.setattr("orbit_sdk.contract.stop_signals.time", SimpleNamespace(monotonic=lambda: program.now))
    previous = {one: signal.signal(one, lambda number, _: program.handled.append(number)) for one in STOP_SIGNALS}
    yield program
    for number, handler in previous.items():
        signal.signal(number, handler)


@pytest.mark.parametrize("duplicate", STOP_SIGNALS)
def test_only_a_later_signal_is_a_second_request(program, duplicate):
    requests = []
    with stop_signals(lambda: requests.append(program.now)):
        signal.raise_signal(signal.SIGTERM)
        for _ in range(2):
            program.now += DUPLICATE_SECONDS / 2
            signal.raise_signal(duplicate)

    assert requests == [0, DUPLICATE_SECONDS]


def test_a_duplicate_is_ignored_after_nested_blocks_and_a_later_signal_reaches_the_program(program):
    with exit_on_stop_signal():
        with stop_signals():
            signal.raise_signal(signal.SIGTERM)
        signal.raise_signal(signal.SIGTERM)
    signal.raise_signal(signal.SIGTERM)
    assert program.handled == []

    program.now += DUPLICATE_SECONDS
    signal.raise_signal(signal.SIGTERM)
    assert program.handled == [signal.SIGTERM]


def test_the_programs_own_request_is_never_a_second_one(program):
    with stop_signals() as received:
        request_stop()
        eventually(lambda: received)
        program.now += DUPLICATE_SECONDS
        request_stop()

    assert received == [signal.SIGTERM]


def test_a_duplicate_does_not_interrupt_the_cleanup(program):
    cleaned = []

    def run():
        try:
            signal.raise_signal(signal.SIGTERM)
        finally:
            signal.raise_signal(signal.SIGTERM)
            cleaned.append(True)

    with pytest.raises(SystemExit, match="143"), exit_on_stop_signal():
        run()
    assert cleaned
