"""Registers handlers, and defines what they use: the context, the task log and atomic work.

*Atomic work* is a task or a step whose writes to a Django project's database commit exactly once. If the database is
unavailable, the task is *postponed*: it runs again after a pause, without using a retry.

A *flow* is a chain, a group or a chord, and each of its *parts* is a task or a nested flow. The *publisher* is the
client that submits and reads child tasks. `worker.workflows` defines `Work` and the terms for steps.
"""

from orbit_sdk.worker.handling import full_errors as full_errors  # Celery finds stored classes only in loaded modules.
