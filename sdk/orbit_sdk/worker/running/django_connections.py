"""Keeps `fresh_connections` importable under its former path.

After an upgrade in place, a worker of 1.7.0 sends this name to its new children.
"""

from orbit_sdk.worker.databases.django_connections import fresh_connections as fresh_connections
