"""Holds back the change of a schedule until the transaction of the outbox's database commits."""

from collections.abc import Callable
from functools import partial

from django.db import connections

from orbit_sdk import in_memory
from orbit_sdk.contrib.django.outbox import entries


def send_on_commit(send: Callable[[], None]) -> None:
    in_memory.note_outbox_entry()
    connections[entries.database()].on_commit(_Change(send).send_once)


def send_uncommitted() -> None:
    """Send the changes that were not rolled back. The in-memory Orbit needs this, because a TestCase never commits."""
    for _, callback, *_ in connections[entries.database()].run_on_commit:
        # An atomic task passes each of its callbacks to a wrapper.
        for function in callback.args if isinstance(callback, partial) else [callback]:
            if isinstance(change := getattr(function, "__self__", None), _Change):
                change.send_once()


class _Change:
    def __init__(self, send: Callable[[], None]) -> None:
        self._send: Callable[[], None] | None = send

    def send_once(self) -> None:
        send, self._send = self._send, None
        if send is not None:
            send()
