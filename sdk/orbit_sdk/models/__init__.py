"""Frozen dataclasses for API requests and responses."""

from typing import TYPE_CHECKING

from orbit_sdk.lazy import lazy_exports

if TYPE_CHECKING:
    from orbit_sdk.models.batches import BatchItem, BatchItemResult, BatchResult
    from orbit_sdk.models.debounce import Debounce
    from orbit_sdk.models.events import AttemptLog, Event, EventPage
    from orbit_sdk.models.operations import Operation, Reconciliation
    from orbit_sdk.models.plans import Firing, Plan, PlanSync, PlanVersion
    from orbit_sdk.models.queues import Queue, QueueKey, QueueStats, StartRate
    from orbit_sdk.models.tasks import (
        Accepted,
        Attempt,
        LateReport,
        Receipt,
        RetryPolicy,
        Step,
        SubmitTask,
        Task,
        TaskError,
        TaskSummary,
        Waiting,
    )
else:
    __getattr__ = lazy_exports(__name__, ("tasks", "debounce", "batches", "events", "operations", "plans", "queues"))

__all__ = [
    "Accepted",
    "Attempt",
    "AttemptLog",
    "BatchItem",
    "BatchItemResult",
    "BatchResult",
    "Debounce",
    "Event",
    "EventPage",
    "Firing",
    "LateReport",
    "Operation",
    "Plan",
    "PlanSync",
    "PlanVersion",
    "Queue",
    "QueueKey",
    "QueueStats",
    "Receipt",
    "Reconciliation",
    "RetryPolicy",
    "StartRate",
    "Step",
    "SubmitTask",
    "Task",
    "TaskError",
    "TaskSummary",
    "Waiting",
]
