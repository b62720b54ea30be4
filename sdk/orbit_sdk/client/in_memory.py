"""Holds the in-memory Orbit that replaces the configured one during a test: see `orbit_sdk.testing`."""

from weakref import WeakSet

lazy from orbit_sdk.client.blocking import OrbitClient

orbit: OrbitClient | None = None  # a client that simulates the server itself
# The in-memory Orbits whose test has written to a Django project's outbox. Only these read the outbox automatically,
# because other tests may have no database.
with_outbox_entries: WeakSet[OrbitClient] = WeakSet()


def note_outbox_entry() -> None:
    if orbit is not None:
        with_outbox_entries.add(orbit)
