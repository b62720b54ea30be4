"""The import path of `OrbitTaskResult` in stored pickles."""

from orbit_sdk.contrib.django.results.result import OrbitTaskResult

__all__ = ["OrbitTaskResult"]
