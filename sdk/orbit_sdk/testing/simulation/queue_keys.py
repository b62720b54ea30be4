"""Lists and changes a queue's fairness keys (`/v1/queues/{id}/keys`)."""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import asdict, replace
from datetime import timedelta
from typing import Any

from orbit_sdk.contract import limits
from orbit_sdk.encoding.text_forms import format_instant
from orbit_sdk.states import TaskState
from orbit_sdk.testing.simulation.dispatch import running_by_key
from orbit_sdk.testing.simulation.fairness import KeySettings
from orbit_sdk.testing.simulation.rows import QueueRow
from orbit_sdk.testing.simulation.store import Store
from orbit_sdk.testing.simulation.submissions import check_name, integers, invalid

_RUNNING_RANGE = (0, limits.QUOTA_MAX)
_RATE_RANGES = {"starts": (1, limits.START_RATE_STARTS_MAX), "per_ms": (1, limits.START_RATE_PER_MS_MAX)}


def set_key(store: Store, queue: QueueRow, document: Mapping[str, Any]) -> dict[str, Any]:
    """A document with only the key removes all its overrides."""
    given = {name: value for name, value in document.items() if value is not None}
    key = given.pop("key", "")
    check_name(key, "key")
    integers(given, {"weight": (limits.KEY_WEIGHT_MIN, limits.KEY_WEIGHT_MAX)})
    check_key_limits(given)
    if not isinstance(given.get("paused", False), bool):
        raise invalid("paused", "must be true or false")
    changes = {name: value for name, value in document.items() if name != "key"}
    settings = replace(queue.keys.overrides.get(key, KeySettings()), **changes) if changes else KeySettings()
    queue.keys.change(key, settings, queue.key_defaults, now=store.now())
    return next(shown for shown in list_keys(store, queue, also=key) if shown["key"] == key)


def check_key_limits(document: Mapping[str, Any], *, prefix: str = "") -> None:
    given = {name: value for name, value in document.items() if value is not None}
    integers(given, {f"{prefix}max_running": _RUNNING_RANGE})
    integers(given.get(f"{prefix}start_rate", {}), _RATE_RANGES, inside=f"{prefix}start_rate.")


def list_keys(store: Store, queue: QueueRow, *, also: str | None = None) -> list[dict[str, Any]]:
    """Return the keys that have overrides, a hold or tasks, and the key `also` in any case."""
    store.run_maintenance()
    now, running = store.now(), running_by_key(store, queue)
    waits_ms: dict[str | None, list[int]] = defaultdict(list)
    for task in store.tasks.values():
        if task.queue_id == queue.queue_id and task.state is TaskState.READY:
            waits_ms[task.fairness_key].append(max(0, (now - task.available_at) // timedelta(milliseconds=1)))
    holds = {key: {"held_until": format_instant(until)} for key, until in queue.keys.holds.items()}
    keys = sorted(key for key in {*queue.keys.overrides, *holds, *waits_ms, *running, also} if key is not None)
    return [
        {
            "key": key,
            **asdict(queue.keys.overrides.get(key, KeySettings())),
            "ready": len(waits_ms[key]),
            "running": running[key],
            "oldest_waiting_ms": max(waits_ms[key], default=None),
            **holds.get(key, {}),
        }
        for key in keys
    ]
