"""Stored errors and pickles import these classes from this module."""

from orbit_sdk.worker.workflows.full_errors import ApplicationFull as ApplicationFull
from orbit_sdk.worker.workflows.full_errors import QueueFull as QueueFull
