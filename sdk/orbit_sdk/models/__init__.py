"""Frozen dataclasses for API requests and responses."""

lazy from orbit_sdk.models.batches import BatchItem, BatchItemResult, BatchResult
lazy from orbit_sdk.models.debounce import Debounce
lazy from orbit_sdk.models.events import AttemptLog, Event, EventPage
lazy from orbit_sdk.models.operations import Operation, Reconciliation
lazy from orbit_sdk.models.plans import Firing, Plan, PlanSync, PlanVersion
lazy from orbit_sdk.models.queues import Queue, QueueKey, QueueStats, StartRate
lazy from orbit_sdk.models.tasks import (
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

__all__ = ["Accepted", "Attempt", "AttemptLog", "BatchItem", "BatchItemResult", "BatchResult", "Debounce", "Event"]
__all__ += ["EventPage", "Firing", "LateReport", "Operation", "Plan", "PlanSync", "PlanVersion", "Queue", "QueueKey"]
__all__ += ["QueueStats", "Receipt", "Reconciliation", "RetryPolicy", "StartRate", "Step", "SubmitTask", "Task"]
__all__ += ["TaskError", "TaskSummary", "Waiting"]
