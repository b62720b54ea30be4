"""A valid row of each table, for tests of constraints."""

import contextlib
from collections.abc import Iterator
from typing import Any

from django.db import models, transaction

from tasks_app import models as orbit

AT = 1_800_000_000_000_000
Row = dict[str, Any]


def an_id(number: int) -> str:
    return f"{number:032x}"


# A valid row of each table. Those of tasks are READY; `STATES` says what else the other states need.
VALID: dict[type[models.Model], Row] = {
    orbit.Application: {"application_id": an_id(1), "name": "app", "created_at": AT},
    orbit.FailureWatch: {"watch_id": 1, "namespace_id": an_id(2), "handler": "h", "expires_at": AT},
    orbit.Ending: {
        "ending_id": an_id(6), "namespace_id": an_id(2), "kind": "CELERY", "handler_ref": 1, "task_id": an_id(5),
        "queue_id": an_id(3), "state": "FAILED", "revision": 3, "event_type": "FAILED",
    },
    orbit.TaskTag: {"task_id": an_id(5), "namespace_id": an_id(2), "tag": "mailing"},
    orbit.TaskSequence: {
        "sequence_id": an_id(16), "namespace_id": an_id(2), "sequence_key": "ledger", "head_id": an_id(5),
        "head_position": 7, "last_position": 7,
    },
    orbit.SequencePlace: {"task_id": an_id(5), "sequence_id": an_id(16), "position": 7},
    orbit.SchedulePosition: {
        "schedule_id": an_id(17), "outbox_id": an_id(18), "outbox_position": 0, "written_at": AT, "updated_at": AT,
    },
    orbit.Namespace: {
        "namespace_id": an_id(2), "application_id": an_id(1), "name": "ns", "environment": "test", "policy": "AGED",
        "created_at": AT,
    },
    orbit.Queue: {
        "queue_id": an_id(3), "namespace_id": an_id(2), "application_id": an_id(1), "name": "queue", "created_at": AT,
        "updated_at": AT,
    },
    orbit.Credential: {
        "credential_id": an_id(4), "namespace_id": an_id(2), "token_digest": b"d" * 32, "token_prefix": "orbit_abc",
        "actions": "tasks:read", "created_at": AT,
    },
    orbit.CredentialQueue: {"credential_id": an_id(4), "queue_id": an_id(3)},
    orbit.Handler: {"namespace_id": an_id(2), "handler": "h", "handler_version": "1", "with_steps": False},
    orbit.ResourceKey: {"namespace_id": an_id(2), "resource_key": "k"},
    orbit.CountPart: {"queue_id": an_id(3), "application_id": an_id(1), "writer": an_id(9)},
    orbit.FairnessKey: {"queue_id": an_id(3), "fairness_key": "k"},
    orbit.KeyBacklog: {
        "queue_id": an_id(3), "fairness_key": "k", "lane": 0, "handler_id": 1, "tier": 0, "share": 0,
        "turn": 0, "turn_at": AT, "opens_at": 0,
    },
    orbit.Task: {
        "task_id": an_id(5), "namespace_id": an_id(2), "application_id": an_id(1), "queue_id": an_id(3),
        "handler_id": 1, "payload_version": "1", "payload": "1", "priority": 0, "tier": 0, "state": "READY",
        "max_attempts": 3, "retry_mode": "SAFE", "available_at": AT, "created_at": AT, "updated_at": AT,
    },
    orbit.Attempt: {
        "attempt_id": an_id(6), "task_id": an_id(5), "number": 1, "fencing_token": 1, "session_id": an_id(7),
        "worker_name": "w", "node_id": "n", "state": "RUNNING", "started_at": AT,
    },
    orbit.Step: {
        "step_id": an_id(14), "task_id": an_id(5), "name": "charge", "number": 1, "state": "DONE", "attempt": 1,
        "done_at": AT,
    },
    orbit.AlertChannel: {
        "channel_id": an_id(8), "namespace_id": an_id(2), "kind": "INCIDENTS", "next_at": AT, "refilled_at": AT,
        "sent": "{}",
    },
    orbit.Inquiry: {
        "task_id": an_id(5), "queue_id": an_id(3), "handler_ref": 1, "kind": "TASK", "after_ms": 0, "asks": 0,
        "opened_at": AT, "heard_at": AT, "runs_until": AT,
    },
    orbit.IdempotencyRecord: {
        "record_id": an_id(8), "namespace_id": an_id(2), "operation": "task.submit", "idempotency_key": "key",
        "digest": b"d" * 32, "task_id": an_id(5), "queue_id": an_id(3), "created_at": AT,
    },
    orbit.Event: {
        "event_id": an_id(9), "namespace_id": an_id(2), "task_id": an_id(5), "queue_id": an_id(3), "type": "ACCEPTED",
        "revision": 1, "state": "READY", "created_at": AT, "position": 1,
    },
    orbit.AuditEntry: {
        "audit_id": an_id(10), "actor_kind": "SYSTEM", "actor": "orbit", "action": "task.submit", "object_type": "task",
        "object_id": an_id(5), "created_at": AT,
    },
    orbit.Plan: {
        "plan_id": an_id(11), "namespace_id": an_id(2), "name": "plan", "activated_at": AT, "created_at": AT,
        "updated_at": AT,
    },
    orbit.PlanVersion: {"plan_id": an_id(11), "version": 1, "definition": "{}", "created_at": AT},
    orbit.PlanFiring: {"plan_id": an_id(11), "version": 1, "fire_time": AT, "status": "SKIPPED", "created_at": AT},
    orbit.PlanSet: {"namespace_id": an_id(2), "source": "shop", "digest": "d" * 64, "created_at": AT},
    orbit.PlanSetWorker: {"namespace_id": an_id(2), "worker_id": an_id(16), "plan_set_id": 1, "expires_at": AT},
    orbit.FeedPruning: {"namespace_id": an_id(2), "kind": "EVENT", "queue_id": an_id(3)},
    orbit.BulkOperation: {
        "bulk_id": an_id(13), "form_key": "key", "verb": "REPLAY", "actor": "ana", "reason": "r", "selection": "[]",
        "results": "{}", "selected": 2, "part": 0, "created_at": AT, "updated_at": AT,
    },
    orbit.HandlerPause: {"namespace_id": an_id(2), "handler": "h", "reason": "r", "paused_at": AT},
    orbit.TaskLog: {"attempt_id": an_id(6), "content": "a line\n", "written_at": AT},
    orbit.Webhook: {
        "webhook_id": an_id(15), "namespace_id": an_id(2), "name": "chat", "url": "https://example.com/",
        "states": "FAILED", "secret": "s", "since": AT, "position": 0, "next_at": AT, "changed_at": AT,
    },
    orbit.OperatorTenant: {"user_id": 1, "application_id": an_id(1)},
    orbit.Node: {
        "node_id": "node", "incarnation": an_id(12), "state": "SERVING", "roles": "web", "version": "1",
        "started_at": AT, "heartbeat_at": AT,
    },
}  # fmt: skip
LEASE: Row = {"attempt_id": an_id(6), "session_id": an_id(7), "lease_until": AT, "fencing_token": 1}
RESERVED: Row = {"state": "RESERVED", **LEASE}
RUNNING: Row = {"state": "RUNNING", **LEASE, "started_at": AT, "attempts": 1}
SUCCEEDED: Row = {"state": "SUCCEEDED", "finished_at": AT, "result": "1", "attempts": 1}
FAILED: Row = {"state": "FAILED", "finished_at": AT, "error": "{}", "error_code": "X", "attempts": 1}
STATES: dict[str, Row] = {
    "SCHEDULED": {"state": "SCHEDULED"},
    "READY": {},
    "RESERVED": RESERVED,
    "RUNNING": RUNNING,
    "UNKNOWN": {"state": "UNKNOWN", "attempts": 1},
    "SUCCEEDED": SUCCEEDED,
    "FAILED": FAILED,
    "CANCELED": {"state": "CANCELED", "finished_at": AT},
    "EXPIRED": {"state": "EXPIRED", "finished_at": AT},
}


@contextlib.contextmanager
def inserted(model: type[models.Model], *rows: Row) -> Iterator[None]:
    """Valid rows with these changes exist inside the block."""
    with transaction.atomic():
        for row in rows:
            model(**{**VALID[model], **row}).save(force_insert=True)
        yield
        transaction.set_rollback(True)


def insert(model: type[models.Model], *rows: Row) -> None:
    with inserted(model, *rows):
        pass
