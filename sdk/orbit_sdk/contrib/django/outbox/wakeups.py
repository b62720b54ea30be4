"""Wakes a relay on the same machine when a transaction that wrote to the outbox has committed."""

from collections.abc import Mapping
from typing import Any

from django.db import connections

from orbit_sdk.client import in_memory
from orbit_sdk.internals.django import runs_commit_hooks
from orbit_sdk.shared.outbox.wakeups import IS_SUPPORTED, Listener, socket_address, wake_relay


def wake_relay_on_commit(using: str, destination: str) -> None:
    """Wake the relay once the current transaction has committed, or now if there is none. Never waits or raises."""
    in_memory.note_outbox_entry()
    connection = connections[using]
    if not IS_SUPPORTED or not runs_commit_hooks(connection):
        return
    address = address_of(connection.settings_dict, destination)
    connection.on_commit(lambda: wake_relay(address), robust=True)


def address_of(database: Mapping[str, Any], destination: str) -> bytes:
    """The socket's name for an entry of DATABASES."""
    name, host, port = str(database["NAME"]), str(database.get("HOST") or ""), str(database.get("PORT") or "")
    return socket_address(engine=database["ENGINE"], name=name, host=host, port=port, destination=destination)


class WakeUps(Listener):
    """Listens for the wake-ups of one database alias and destination."""

    def __init__(self, using: str, destination: str) -> None:
        super().__init__(address_of(connections[using].settings_dict, destination))
        self.listen()
