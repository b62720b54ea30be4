"""Derives a task's reference from its idempotency key."""

import hashlib
import re
from typing import Any

_REFERENCE = re.compile(r"[0-9a-f]{32}")
_OUTBOX_CALL_MEMBERS = {"id", "args", "kwargs", "priority"}


def reference_of(key: str) -> str:
    return hashlib.sha256(key.encode()).hexdigest()[:32]


def result_id_field(payload: Any) -> dict[str, str]:
    """Return the log field `result_id` if `payload` is that of a Django task from the outbox."""
    if not isinstance(payload, dict) or payload.keys() - {"typed"} != _OUTBOX_CALL_MEMBERS:
        return {}
    result_id = payload["id"]
    return {"result_id": result_id} if isinstance(result_id, str) and _REFERENCE.fullmatch(result_id) else {}
