"""The decorator `task`, the types for annotations, and the classes that stored pickles and errors name by this path."""

from orbit_sdk.contrib.django.defining.task import (
    OrbitTask,
    OrbitTaskCanceled,
    OrbitTaskExpired,
    OrbitTaskFailed,
    _unpickle_task,
)
from orbit_sdk.contrib.django.results.result import OrbitTaskResult

__all__ = ["OrbitTask", "OrbitTaskCanceled", "OrbitTaskExpired", "OrbitTaskFailed", "OrbitTaskResult", "_unpickle_task"]
