"""The columns that submissions and starts insert with raw SQL. Code that builds rows must keep the same order."""

from typing import NamedTuple


class EventRow(NamedTuple):
    event_id: str
    namespace_id: str
    task_id: str
    queue_id: str
    type: str
    revision: int
    state: str
    created_at: int
    data: str | None


TASK_INSERT_COLUMNS = (
    "task_id", "namespace_id", "application_id", "queue_id", "handler_ref", "payload_version", "payload", "priority",
    "tier", "state", "lane", "revision", "attempts", "max_attempts", "losses", "retry_mode", "initial_backoff_ms",
    "max_backoff_ms", "multiplier", "available_at", "deadline_at", "attempt_timeout_ms", "resource_ref",
    "fencing_token", "yields", "yieldable", "replayed_from", "plan_id", "parent_task_id", "traceparent", "created_at",
    "updated_at", "reference", "fairness_key", "origin", "unique_key", "expires_in_ms",
)  # fmt: skip
# An idempotency record.
RECORD_COLUMNS = (
    "record_id", "namespace_id", "operation", "idempotency_key", "digest", "task_id", "queue_id", "created_at",
)  # fmt: skip
EVENT_COLUMNS = EventRow._fields
AUDIT_COLUMNS = (
    "audit_id", "namespace_id", "actor_kind", "actor", "action", "object_type", "object_id", "request_id", "reason",
    "revision_before", "revision_after", "data", "created_at",
)  # fmt: skip
ATTEMPT_COLUMNS = (
    "attempt_id", "task_id", "number", "fencing_token", "session_id", "worker_name", "node_id", "state", "started_at",
)  # fmt: skip
