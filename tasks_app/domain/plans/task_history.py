"""Remembers the names and queues that tasks have had, so that plans can move with their tasks.

Each source has one history, which is stored in the row of the set that took effect last. Aliases are stored too,
because after a rollback the code knows nothing of a task's newer name.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from tasks_app.models import PlanSet

QUEUES_KEPT: Final = 10


class DeclaredTask(NamedTuple):
    handler: str
    queue: str | None  # a name or an id
    aliases: list[str]


class Past(NamedTuple):
    handler: str  # the task's current name
    queues: list[str]  # the latest first
    aliases: list[str]  # as last declared under this name


History = Mapping[str, Past]  # by each current or former name of a task


def record(namespace_id: str, source: str, digest: str, tasks: Sequence[DeclaredTask]) -> History:
    """Adds the tasks of the set in effect to the history. The caller holds the lock on the namespace's row."""
    sets = PlanSet.objects.filter(namespace_id=namespace_id, source=source)
    with_history = sets.exclude(tasks=None)
    stored_digest, stored_text = with_history.values_list("digest", "tasks").first() or (None, None)
    history = _with_tasks(_read(stored_text), tasks)
    if stored_digest != digest:
        with_history.update(tasks=None)
        sets.filter(digest=digest).update(tasks=json.dumps(history))
    return history


def _with_tasks(before: History, tasks: Sequence[DeclaredTask]) -> History:
    current = _current_names(before, tasks)
    queues = {task.handler: [task.queue] if task.queue else [] for task in tasks}
    for name in sorted(current.keys() & before.keys()):
        handler = current[name]
        queues[handler] = list(dict.fromkeys(queues[handler] + before[name].queues))[:QUEUES_KEPT]
    aliases = {name: past.aliases for name, past in before.items()} | {task.handler: task.aliases for task in tasks}
    return {name: Past(handler, queues[handler], aliases.get(name, [])) for name, handler in current.items()}


def _current_names(before: History, tasks: Sequence[DeclaredTask]) -> dict[str, str]:
    """Maps each known name of a task to its current one. Each rule overrides those before it."""
    declared = {task.handler: task for task in tasks}
    current = {}
    # Suppose that the task "new" was declared with the alias "old". If "old" is now declared as a task, the code has
    # been rolled back, and "new" leads to "old".
    for name, past in before.items():
        for alias in past.aliases:
            if alias in declared:
                current[name] = alias
    current |= {alias: task.handler for task in tasks for alias in task.aliases}
    current |= {name: name for name in declared}
    return current


def later_names(namespace_id: str, plan_name: str) -> list[str]:
    """Returns the names that a plan called `<handler>:<schedule>` may have now, if its task was renamed."""
    texts = PlanSet.objects.filter(namespace_id=namespace_id).exclude(tasks=None).values_list("tasks", flat=True)
    return [
        past.handler + plan_name.removeprefix(name)
        for text in texts
        for name, past in _read(text).items()
        if past.handler != name and plan_name.startswith(f"{name}:")
    ]


def _read(text: str | None) -> History:
    return {name: Past(*past) for name, past in json.loads(text or "{}").items()}
