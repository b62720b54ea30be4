"""The request bodies that `/docs/` proposes, by the name of their schema."""

from collections.abc import Iterator
from typing import Any, Final

YOUR_ID: Final = "0" * 32  # stands for an id that only the reader knows

_HANDLER: Final = {"handler": "echo", "handler_version": "v1"}
_TASK: Final = {"queue": "work", **_HANDLER, "payload_version": "v1", "payload": {"text": "hello"}}
_DEFINITION: Final = {
    "schedule": {"cron": "0 3 * * *", "timezone": "UTC"},
    "misfire": "FIRE_ONCE",
    "overlap": "SKIP",
    "task": _TASK,
}
_DECISION: Final = {"decision": "SUCCEEDED", "reason": "The provider's log shows the payment."}

EXAMPLES: Final[dict[str, dict[str, Any]]] = {
    "TaskRequest": _TASK,
    "BatchRequest": {"items": [{"idempotency_key": key, "task": _TASK} for key in ("greeting-1", "greeting-2")]},
    "CancelRequest": {"revision": "1", "reason": "The order was withdrawn."},
    "CancelTreeRequest": {"reason": "The import was withdrawn."},
    "CancelSelection": {"handler": "echo", "dry_run": True},
    "RunNowRequest": {"revision": "1", "reason": "The mail server is back."},
    "RunNowSelection": {"handler": "echo", "dry_run": True},
    "SignalRequest": {"name": "approved", "payload": {"by": "ana"}},
    "ReconcileRequest": {"revision": "4", **_DECISION},
    "ReconcileSelection": {"tasks": [{"task_id": YOUR_ID, "revision": "4"}], **_DECISION},
    "ReplayRequest": {"delay_ms": 1000},
    "ReplaySelection": {"queue_id": YOUR_ID, "handler": "echo", "limit": 10},
    "DismissRequest": {"revision": "4", "reason": "The report was sent by hand."},
    "QueueRequest": {"name": "thumbnails", "max_running": 10},
    "QueueChange": {"revision": "1", "start_rate": {"starts": 100, "per_ms": 1000}},
    "QueueKeyRequest": {"key": "customer-42", "max_running": 2},
    "LiftHoldRequest": {"key": "customer:42"},
    "PauseRequest": {"reason": "The provider is down."},
    "PlanRequest": {"name": "nightly-echo", "definition": _DEFINITION},
    "PlanSetRequest": {"name": "nightly-echo", "definition": _DEFINITION},
    "PlanName": {"name": "nightly-echo"},
    "PlanVersionRequest": {"definition": {**_DEFINITION, "schedule": {"interval_ms": 3_600_000}}},
    "PlanActivation": {"version": 2, "revision": "2"},
    "PlanNote": {"note": "Planned maintenance."},
    "PlanSyncRequest": {
        "source": "docs-example",
        "worker_id": "5f0c2a9e7b1d4c3e8a6f9b2d1e4c7a30",
        "plans": [{"name": "declared-echo", "definition": _DEFINITION}],
    },
    "AdvanceRequest": {"queue_ids": [YOUR_ID], "handler": _HANDLER["handler"], "interval_ms": 1000},
    "DueWorkRequest": {"worker_name": "worker-1", "queue_ids": [YOUR_ID], "handlers": [_HANDLER]},
    "OutboxCancels": {"tasks": [{"task_id": YOUR_ID, "reason": "The order was withdrawn."}]},
    "EndingWatch": {"kind": "SETTLEMENT", "handlers": ["shop.tasks.charge"]},
    "EndingConfirmation": {"ending_ids": ["0192f3a47c5e7b1a8d2c4e6f8a0b1c2d"]},
    "FailureWatch": {"handlers": ["shop.tasks.export"]},
    "FailureConfirmation": {"task_ids": ["0192f3a47c5e7b1a8d2c4e6f8a0b1c2d"]},
    "OutboxRows": {"outbox": "1" * 32, "sent_at": 0, "rows": [{"kind": "CANCEL", "task_id": "1" * 32}]},
    "OutboxKeys": {"keys": ["greeting-1"]},
    "AlertClaim": {"kind": "INCIDENTS"},
    "Empty": {},
}

_REPLACEMENTS: Final = {
    "queue": "the name of your queue",
    "queue_id": "an ID from `GET /v1/queues`",
    "queue_ids": "IDs from `GET /v1/queues`",
    "task_id": "your task's ID",
    "operation_id": "your operation's ID",
    "revision": "the revision that you last read",
}


def instructions(example: dict[str, Any]) -> str:
    members = set(_member_names(example))
    changes = [f"`{name}` to {value}" for name, value in _REPLACEMENTS.items() if name in members]
    return f"In the example, set {', and '.join(changes)}." if changes else ""


def _member_names(value: Any) -> Iterator[str]:
    if isinstance(value, dict):
        yield from value
        yield from _member_names(list(value.values()))
    elif isinstance(value, list):
        for item in value:
            yield from _member_names(item)
