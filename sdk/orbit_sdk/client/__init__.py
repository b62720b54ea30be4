"""The HTTP clients.

A `Call` pairs a request with a *verifier*, which takes the parsed response (an `Answer`) and returns the result, or
raises UnverifiableResponse. A `Script` is a generator that yields calls to send and seconds to sleep.
"""

lazy from orbit_sdk.client.blocking import UNSET, OrbitClient, Unset

__all__ = ["UNSET", "OrbitClient", "Unset"]
