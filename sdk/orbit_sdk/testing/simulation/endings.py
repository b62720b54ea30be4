"""Lists the endings that workers follow up. A handler's failures are recorded only once a worker *watches* it."""

from typing import Any

from orbit_sdk.contract.limits import ENDINGS_MAX, EndingKind
from orbit_sdk.testing.simulation.store import Store


def watch_endings(store: Store, document: dict[str, Any]) -> dict[str, Any]:
    store.run_maintenance()  # This expires overdue tasks.
    kind, handlers = document["kind"], document.get("handlers")
    if kind == EndingKind.FAILURE:
        new_handlers = set(handlers or ()) - store.watched_handlers
        store.watched_handlers |= new_handlers
        # A test can cancel a task, or let it expire, before its first `run_pending()` starts the watch.
        for task in store.tasks.values() if new_handlers else ():
            if task.document["handler"] in new_handlers and not task.attempts:
                store.record_failure(task)
    if kind == EndingKind.SETTLEMENT:
        store.on_settled_handlers.update(handlers or ())
    items = [
        ending
        for ending_id, ending in sorted(store.endings[kind].items())
        if ending_id > document.get("after", "")
        and (handlers is None or ending["handler"] in handlers)
        and ending["handler"] not in document.get("skipped_handlers", ())
    ]
    return {"items": items[:ENDINGS_MAX]}


def confirm_endings(store: Store, document: dict[str, Any]) -> dict[str, Any]:
    for endings in store.endings.values():
        for ending_id in document["ending_ids"]:
            endings.pop(ending_id, None)
    return {}
