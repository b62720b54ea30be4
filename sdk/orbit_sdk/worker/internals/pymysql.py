"""The private name of PyMySQL. Without it, Orbit cannot cut that driver's silent connections."""

from typing import Any

from orbit_sdk.worker.internals.checking import Names

NAMES = (Names("pymysql.connections:Connection", ("_sock",), lambda kind: kind(defer_connect=True)),)


def owner_of_descriptor(session: object) -> Any:
    """Return the object that has the `fileno()` of a driver's connection."""
    return getattr(session, "_sock", session)
