"""Holds the in-memory Orbit that replaces the configured one during a test: see `orbit_sdk.testing`."""

from orbit_sdk.client.blocking import OrbitClient

orbit: OrbitClient | None = None
