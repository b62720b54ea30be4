"""Lists the failures of watched handlers in the in-memory Orbit, like the server's `failure_watches.py`.

A worker *watches* the handlers that have an `on_failure` task. A failure stays listed until the worker *confirms* that
it has dealt with it.
"""

from collections.abc import Collection
from typing import Any

from orbit_sdk.shared.failures import FAILURES_MAX
from orbit_sdk.simulation.store import Store


def watch_failures(store: Store, handlers: Collection[str], after: str = "") -> dict[str, Any]:
    """Watch these handlers, and return a page of their tasks with unconfirmed failures, after the ID `after`."""
    store.run_maintenance()  # This expires overdue tasks, which counts as a failure.
    tasks = [task for task in store.tasks.values() if task.document["handler"] in handlers]
    for task in tasks:
        # A task is normally marked as watched when it ends. But a test can cancel a task, or let it expire, before its
        # first `run_pending()` starts the watch. So a new watch also covers the tasks that have never run.
        if task.document["handler"] not in store.watched_handlers and not task.attempts:
            task.is_watched = True
    store.watched_handlers.update(handlers)
    task_ids = sorted(task.task_id for task in tasks if task.has_unconfirmed_failure and task.task_id > after)
    return {"task_ids": task_ids[:FAILURES_MAX]}


def confirm_failures(store: Store, task_ids: Collection[str]) -> dict[str, Any]:
    """Stop listing these tasks, and return the body of the response, which is empty."""
    for task_id in task_ids:
        store.tasks[task_id].is_watched = False
    return {}
