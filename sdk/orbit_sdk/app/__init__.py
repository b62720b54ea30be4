"""Functions as tasks: define with `@app.task`, send with `.delay`, run with `app.run_worker()`.

A call is sent as a *submission* (`SubmitTask`): a *template*, which has the options, and a payload, in which Decimals
are *marked* to keep their type. A task's `Definition` says how a repeated call may differ under one idempotency key.

A *flow* is a chain, a group or a chord. Each of its *parts* is a nested flow or a *signature*, which is one call of a
task. In a Django project with tenants, a *scope* adapts a call's keys and tags to its tenant. The terms of
`orbit_sdk.tasks` apply too.
"""

from orbit_sdk.app.app import App
from orbit_sdk.app.canvas import Flow, chain, chord, group
from orbit_sdk.app.config import Config, Priority, QueueConfig
from orbit_sdk.app.handles import (
    TaskCanceled,
    TaskExpired,
    TaskFailed,
    TaskHandle,
    TaskNotSucceeded,
    TaskOutcomeUnknown,
    TaskSuperseded,
)
from orbit_sdk.app.tasks import AppTask, Signature

__all__ = ["App", "AppTask", "Config", "Priority", "QueueConfig"]
__all__ += ["Flow", "Signature", "chain", "chord", "group"]
__all__ += ["TaskCanceled", "TaskExpired", "TaskFailed", "TaskHandle", "TaskNotSucceeded", "TaskOutcomeUnknown"]
__all__ += ["TaskSuperseded"]
