"""The public import path of the task class and its errors. Stored pickles and errors contain it."""

from orbit_sdk.contrib.django.defining.task import (
    OrbitTask,
    OrbitTaskCanceled,
    OrbitTaskExpired,
    OrbitTaskFailed,
    _unpickle_task,
)
from orbit_sdk.contrib.django.results.result import OrbitTaskResult

__all__ = ["OrbitTask", "OrbitTaskCanceled", "OrbitTaskExpired", "OrbitTaskFailed", "OrbitTaskResult", "_unpickle_task"]
