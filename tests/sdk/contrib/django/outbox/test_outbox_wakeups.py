"""A commit wakes a relay on the same machine. Each test uses a destination of its own, and so a socket of its own."""

import os
import secrets
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, suppress
from typing import Any

import pytest
from django.db import connection, connections, transaction

from orbit_sdk.contract.outbox.listening import VAIN_ROUNDS_MAX, Announcements
from orbit_sdk.contract.outbox.wakeups import BATCHING_SECONDS
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import batches, wakeups
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.outbox.controls import OutboxControl
from orbit_sdk.contrib.django.relay.relay import Relay
from orbit_sdk.testing import InMemoryOrbit
from orbit_sdk.worker.running.background import in_background
from tests.sdk.fake_api import a_task
from tests.support.sdk.backend import aliases
from tests.support.waiting import eventually

pytestmark = [pytest.mark.database, pytest.mark.skipif(not wakeups.IS_SUPPORTED, reason="needs Linux")]
with_commits = pytest.mark.usefixtures("transactional_db")
NEVER_SECONDS = 3600.0


@pytest.fixture
def alias(settings: Any) -> str:
    name = secrets.token_hex(8)
    settings.TASKS = aliases(default={}, **{name: {"CREDENTIALS_FILE": "unused.json"}})
    return name


@pytest.fixture
def listener(alias: str) -> Iterator[socket.socket]:
    """Takes the place of a relay that is stuck."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as bound:
        bound.bind(wakeups.address_of(connection.settings_dict, alias))
        bound.setblocking(False)
        yield bound


def received(listener: socket.socket) -> int:
    count = 0
    with suppress(BlockingIOError):
        while listener.recv(1):
            count += 1
    return count


def relay_that_does_not_poll(orbit: InMemoryOrbit, alias: str, rounds: list[Any]) -> AbstractContextManager[None]:
    def run(stopping: threading.Event) -> None:
        Relay(orbit, backend=alias).run(stopping, interval=NEVER_SECONDS, report=rounds.append)
        connections.close_all()

    return in_background(run)


@with_commits
def test_a_commit_wakes_the_relay(orbit: InMemoryOrbit, alias: str) -> None:
    rounds: list[Any] = []
    with relay_that_does_not_poll(orbit, alias, rounds):
        eventually(lambda: rounds)

        outbox.add("k", a_task(), backend=alias)

        eventually(lambda: any(done.sent for done in rounds))


@with_commits
def test_every_way_to_write_wakes_after_the_commit_only(alias: str, listener: socket.socket) -> None:
    entry = batches.NewEntry("many", False, outbox.encode_request(a_task()), 0)
    control = OutboxControl(outbox.reference_of("one"), InMemoryOrbit)
    for write in (
        lambda: outbox.add("one", a_task(), backend=alias),
        lambda: batches.add_new("new", a_task(), backend=alias),
        lambda: batches.add_many([entry], backend=alias),
        lambda: control.signal("approved", None),
        lambda: control.cancel(None),
    ):
        with transaction.atomic():
            write()
            transaction.set_rollback(True)
        with transaction.atomic():
            write()
            assert received(listener) == 0
        assert received(listener) == 1


@with_commits
def test_another_destination_is_not_woken(listener: socket.socket) -> None:
    outbox.add("k", a_task())

    assert received(listener) == 0


@with_commits
def test_a_forked_process_wakes_the_relay(alias: str, listener: socket.socket) -> None:
    outbox.add("k", a_task(), backend=alias)
    received(listener)

    if (child := os.fork()) == 0:
        try:
            wakeups.wake_relay_on_commit("default", alias)
        finally:
            os._exit(0)
    os.waitpid(child, 0)

    assert received(listener) == 1


@with_commits
def test_a_relay_that_reads_nothing_does_not_block_the_caller(alias: str, listener: socket.socket) -> None:
    for _ in range(2000):
        wakeups.wake_relay_on_commit("default", alias)

    assert 0 < received(listener) < 2000


@with_commits
def test_a_default_socket_timeout_does_not_make_the_caller_wait(alias: str, listener: socket.socket) -> None:
    def wake_often() -> None:
        for _ in range(2000):
            wakeups.wake_relay_on_commit("default", alias)
        connections.close_all()

    caller, previous = threading.Thread(target=wake_often, daemon=True), socket.getdefaulttimeout()
    socket.setdefaulttimeout(NEVER_SECONDS)
    try:
        caller.start()
        eventually(lambda: not caller.is_alive())
    finally:
        socket.setdefaulttimeout(previous)

    assert 0 < received(listener) < 2000


@with_commits
def test_manual_transaction_management_accumulates_no_callbacks(alias: str) -> None:
    transaction.set_autocommit(False)
    try:
        with transaction.atomic():
            outbox.add("k", a_task(), backend=alias)
        transaction.commit()

        assert connection.run_on_commit == []
    finally:
        transaction.set_autocommit(True)


@with_commits
def test_writing_works_under_manual_transaction_management(alias: str) -> None:
    transaction.set_autocommit(False)
    try:
        outbox.add("k", a_task(), is_new=True, backend=alias)
        transaction.commit()
    finally:
        transaction.set_autocommit(True)

    assert OutboxEntry.objects.get().key == "k"


@pytest.mark.django_db
def test_a_test_case_captures_only_its_own_callbacks(django_capture_on_commit_callbacks: Any) -> None:
    with django_capture_on_commit_callbacks(execute=True) as callbacks, transaction.atomic():
        outbox.submit("k", a_task())

    assert callbacks == []


@with_commits
def test_a_second_relay_takes_over_the_socket(alias: str, listener: socket.socket) -> None:
    with closing(Announcements(connection, wakeups.address_of(connection.settings_dict, alias), None)) as second:
        listener.close()
        second.wait(0, threading.Event())

        wakeups.wake_relay_on_commit("default", alias)

        waiting = threading.Thread(target=second.wait, args=(NEVER_SECONDS, threading.Event()), daemon=True)
        waiting.start()
        eventually(lambda: not waiting.is_alive())


@with_commits
def test_needless_wake_ups_cause_a_limited_number_of_polls(orbit: InMemoryOrbit, alias: str) -> None:
    rounds: list[Any] = []
    began = time.monotonic()
    with relay_that_does_not_poll(orbit, alias, rounds):
        while len(rounds) < 10 and time.monotonic() < began + 30:
            wakeups.wake_relay_on_commit("default", alias)

    assert 10 <= len(rounds) <= 1 + VAIN_ROUNDS_MAX + (time.monotonic() - began) / BATCHING_SECONDS


def test_the_address_identifies_the_database() -> None:
    def address(**changes: object) -> bytes:
        return wakeups.address_of({"ENGINE": "django.db.backends.mysql", "NAME": "shop", **changes}, "")

    assert address() == address(HOST="127.0.0.1", PORT=3306) == address(HOST="/run/mysqld/mysqld.sock")
    assert len({address(), address(NAME="blog"), address(HOST="db.internal"), address(PORT=3307)}) == 4
