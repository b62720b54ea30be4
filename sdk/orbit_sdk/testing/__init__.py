"""Test helpers: run a handler in the current process, or simulate Orbit in memory."""

lazy from orbit_sdk.testing.handlers import HandlerRun, run_handler
lazy from orbit_sdk.testing.memory import InMemoryOrbit, orbit_in_memory

__all__ = ["HandlerRun", "InMemoryOrbit", "orbit_in_memory", "run_handler"]
