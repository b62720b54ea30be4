"""Computes the options that the schedules of `set_schedule` have in the current code.

After a deploy, Orbit has the newest worker build each schedule's submission again from its stored arguments. Only the
options that the call has chosen with `using()` stay as they were.
"""

import hashlib
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from orbit_sdk.models.plans import OutdatedPlan
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.tasks.options import MEMBER_BY_OPTION, TaskOptions
lazy from orbit_sdk.worker.databases.django_connections import fresh_connections

_log = logging.getLogger("orbit_sdk.schedules")
SCHEDULE_MEMBERS = {
    **{name: member for name, member in MEMBER_BY_OPTION.items() if name not in ("debounce", "sensitive")},
    "priority": "priority",
}


class DeclaredTask(NamedTuple):
    handler: str
    version: str
    queue: str
    priority: int | None
    options: TaskOptions
    run_of: Callable[[Mapping[str, Any]], SubmitTask]  # builds a run's submission from the stored one


def options_digest(tasks: Iterable[DeclaredTask]) -> str:
    """Return a hash of the tasks' options, by which Orbit tells the workers of two deploys apart."""
    descriptions = []
    for task in tasks:
        values = vars(task.options) | {"priority": task.priority, "retry": task.options.retry_policy}
        descriptions.append((task.handler, task.version, [_described(values[name]) for name in SCHEDULE_MEMBERS]))
    return hashlib.sha256(repr(sorted(descriptions)).encode()).hexdigest()


def _described(value: object) -> str:
    """Describe an option in the same way in every process. A function's `repr` has its address."""
    if isinstance(value, tuple):
        return repr(sorted(map(_described, value)))
    return "function" if callable(value) else repr(value)


def refreshes(plans: Sequence[OutdatedPlan], tasks: Iterable[DeclaredTask]) -> list[dict[str, Any]]:
    task_by_name = {(task.handler, task.version): task for task in tasks}
    documents = []
    with fresh_connections():  # A key function may make queries.
        for plan in plans:
            document: dict[str, Any] = {"plan_id": plan.plan_id, "version": plan.version}
            documents.append(document)
            task = task_by_name.get((plan.task["handler"], plan.task["handler_version"]))
            if task is None:  # Other workers run that version.
                continue
            try:
                members = task.run_of(plan.task).members()
            except Exception as error:  # A task's key function can raise anything.
                _log.error("The schedule %s keeps its options: %s: %s", plan.name, type(error).__name__, error)
                continue
            document["options"] = {name: members[name] for name in SCHEDULE_MEMBERS.values() if name in members}
    return documents
