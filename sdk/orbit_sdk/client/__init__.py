"""The HTTP clients."""

lazy from orbit_sdk.client.blocking import UNSET, OrbitClient, Unset

__all__ = ["UNSET", "OrbitClient", "Unset"]
