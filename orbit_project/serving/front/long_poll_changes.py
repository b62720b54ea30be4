"""Finds out, for all long polls together, which of the tasks and event feeds that they wait for have changed."""

from collections.abc import Sequence

from orbit_project.serving.front.long_polls import Key, Wait
from tasks_app.databases.index_hints import with_ids
from tasks_app.domain.queries import event_feed
from tasks_app.models import Task

IDS_PER_QUERY = 500


def changed(waits: Sequence[Wait]) -> set[Key]:
    """Returns the keys that have moved past what was seen. Runs in a thread."""
    seen: dict[Key, int] = {}
    since: dict[Key, int] = {}  # the time before which a feed's events are skipped; 0 skips none
    for wait in waits:
        wait_since = wait.document.get("since", 0)
        since[wait.key] = min(wait_since, since.get(wait.key, wait_since))
        seen[wait.key] = min(wait.seen, seen.get(wait.key, wait.seen))
    changed_keys = {
        (kind, subject)
        for (kind, subject), position in seen.items()
        if kind == "events" and event_feed.has_new_events(subject, after=position, since=since[kind, subject])
    }
    task_ids = sorted(subject for kind, subject in seen if kind == "task")
    for start in range(0, len(task_ids), IDS_PER_QUERY):
        tasks = with_ids(Task, task_ids[start : start + IDS_PER_QUERY])
        for task_id, revision in tasks.values_list("task_id", "revision"):
            if revision > seen["task", task_id]:
                changed_keys.add(("task", task_id))
    return changed_keys
