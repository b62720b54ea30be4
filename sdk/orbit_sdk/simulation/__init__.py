"""Simulates an Orbit server in memory, for `orbit_sdk.testing` and for Django's ImmediateBackend."""
