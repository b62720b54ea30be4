"""All messages of `orbit.worker.v1` under one name, for tests that speak for either side."""

from types import SimpleNamespace
from typing import Any

from tasks_app.states import Policy, TaskState
from workers_app.protocol.client_messages import *  # noqa: F403
from workers_app.protocol.client_messages import Capability
from workers_app.protocol.closing import *  # noqa: F403
from workers_app.protocol.server_messages import *  # noqa: F403
from workers_app.protocol.server_messages import offer

QUEUE = "1" * 32
NOW_US = 1_789_000_000_000_000


def task_row(**columns: Any) -> Any:
    """A reserved task without a database: the columns that messages and connections read."""
    usual = {
        "task_id": "2" * 32, "queue_id": QUEUE, "attempt_id": "3" * 32, "fencing_token": 1, "handler_ref": 1,
        "state": TaskState.RESERVED, "priority": 0, "attempts": 0, "available_at": NOW_US, "lease_until": NOW_US,
        "deadline_at": None, "attempt_timeout_ms": None, "attempt_timeout_at": None, "parent_task_id": None,
        "fairness_key": None, "started_at": None, "origin": None, "is_sensitive": None, "retry_mode": None,
        "tags": None, "sequence_key": None, "first_task_id": None,
    }  # fmt: skip
    usual["has_exclusive_key"] = "resource_key" in columns or "unique_key" in columns
    return SimpleNamespace(**usual | columns)


def claimed(**columns: Any) -> Any:
    """The `Offer` that a claim returns for such a task."""
    usual = {
        "payload": "null",
        "payload_version": "v1",
        "resource_key": None,
        "traceparent": None,
        "is_limited": False,
        "suits_unsafe_start": False,
    }
    return SimpleNamespace(task=task_row(**columns), **usual | columns)


def offer_of(
    *, handler: str = "h", handler_version: str = "v1", policy: Policy = Policy.AGED, attempt: int = 1, **columns: Any
) -> str:
    """The frame that offers such a task for its start number `attempt`."""
    attempts = attempt - (columns.get("state") is not TaskState.RUNNING)
    return offer(claimed(attempts=attempts, **columns), Capability(handler, handler_version), policy)
