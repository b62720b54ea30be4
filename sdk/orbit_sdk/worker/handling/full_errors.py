"""Keeps `ApplicationFull` and `QueueFull` importable here, because stored errors and pickles name this module."""

from orbit_sdk.worker.workflows.full_errors import ApplicationFull as ApplicationFull
from orbit_sdk.worker.workflows.full_errors import QueueFull as QueueFull
