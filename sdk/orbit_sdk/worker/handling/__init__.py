"""Registers handlers, and defines what they use: the context, the task log and atomic work."""

from orbit_sdk.worker.handling import full_errors as full_errors  # Celery finds stored classes only in loaded modules.
