"""Builds the documents of tasks and plans with only what the calling credential may see.

Contents (payload, result, error) need the read action, also in the response to a change. A reference to another task or
plan is left out if that one is outside the credential's queue scope.

The *queue scope* is the set of queues that a credential may use. `principal.queue_scope` is None if it may use all.
"""

import os.path
from collections.abc import Collection, Sequence
from dataclasses import replace

from django.db.models import F, QuerySet

from tasks_app import errors
from tasks_app.api.responses import documents
from tasks_app.api.responses.documents import Document
from tasks_app.api.responses.envelope import RawJson
from tasks_app.databases.index_hints import with_ids
from tasks_app.domain.plans.definitions import stored_definition
from tasks_app.domain.plans.plans import PlanView
from tasks_app.domain.tasks.queries.reads import TaskView
from tasks_app.domain.tasks.queries.wait_reasons import Waiting
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.models import Plan, PlanFiring, PlanVersion, Task
from tasks_app.states import Action
from tasks_app.wire.strict_json import parse_document

_LISTS_OF_TASKS = ("holders", "unknown_children")  # the members of `Waiting.detail` that list task IDs


def task(principal: Principal, view: TaskView, *, wait_reason: Waiting | None = None, reveal: bool = False) -> Document:
    """Returns the document of a whole task.

    The payload is hidden without `tasks:read`, and for a sensitive task unless `reveal` is set. It is then null rather
    than omitted, because the schema requires that member.
    """
    (view,) = tasks(principal, [view])
    if view.is_sensitive and not reveal:
        view = replace(view, payload=None)
    if principal.may(Action.TASKS_READ):
        return documents.task_document(view, principal.policy, waiting=waiting(principal, wait_reason))
    redacted = replace(view, payload=None, result=None, error=None)
    return {**documents.task_document(redacted, principal.policy), "contents_hidden": True}


def tasks(principal: Principal, views: Sequence[TaskView]) -> Sequence[TaskView]:
    """Removes references to parents and plans outside the scope.

    References between a replay and its source need no check, because both tasks are always in the same queue.
    """
    if principal.queue_scope is None:
        return views
    parents = _tasks_in_scope(principal, {view.parent_task_id for view in views if view.parent_task_id})
    plan_ids = {view.plan_id for view in views if view.plan_id}
    active = PlanVersion.objects.filter(plan_id__in=plan_ids, version=F("plan__active_version"))
    plans = {plan_id for plan_id, _ in _versions_in_scope(principal, active)}
    return [
        replace(
            view,
            parent_task_id=view.parent_task_id if view.parent_task_id in parents else None,
            plan_id=view.plan_id if view.plan_id in plans else None,
        )
        for view in views
    ]


def waiting(principal: Principal, wait_reason: Waiting | None) -> Waiting | None:
    """Removes tasks outside the scope from a wait reason. `NAME_hidden` counts those omitted from the list NAME."""
    if wait_reason is None or principal.queue_scope is None:
        return wait_reason
    detail = dict(wait_reason.detail)
    for name in _LISTS_OF_TASKS:
        task_ids = detail.get(name, [])
        if hidden := set(task_ids) - _tasks_in_scope(principal, task_ids):
            detail[name] = [task_id for task_id in task_ids if task_id not in hidden]
            detail[f"{name}_hidden"] = len(hidden)
    if "head_task_id" in detail and not _tasks_in_scope(principal, [detail["head_task_id"]]):
        del detail["head_task_id"], detail["head_state"]
    return Waiting(wait_reason.reason, detail)


def plan(principal: Principal, view: PlanView) -> Document:
    """Returns the document of a plan, without the task that blocks it if that task is outside the scope.

    Such a task may come from an earlier version of the plan, which was for another queue.
    """
    blocked = view.blocked
    if blocked is not None and blocked.task_id and not _tasks_in_scope(principal, [blocked.task_id]):
        view = replace(view, blocked=replace(blocked, task_id=None, task_state=None))
    document = documents.plan_document(view)
    return document if view.definition is None else _with_readable_definition(principal, document, view.definition)


def plan_version(principal: Principal, version: PlanVersion) -> Document:
    return _with_readable_definition(principal, documents.plan_version_document(version), version.definition)


def firings(principal: Principal, page: tuple[list[PlanFiring], int | None]) -> tuple[Sequence[PlanFiring], int | None]:
    """A page of one plan's firings, without those of versions for queues outside the scope."""
    found, before = page
    if principal.queue_scope is None or not found:
        return page
    fired = PlanVersion.objects.filter(plan_id=found[0].plan_id, version__in={firing.version for firing in found})
    visible = _versions_in_scope(principal, fired)
    return [firing for firing in found if (firing.plan_id, firing.version) in visible], before


def plans(principal: Principal, page: tuple[list[PlanView], str | None]) -> tuple[Sequence[PlanView], str | None]:
    """Returns a page of plans with a position that does not reveal the ID of a plan outside the scope.

    `page` has the visible plans and the ID of the last plan that was read, which may be a hidden one. A client can
    decode its cursor, so that ID is replaced by a made-up one between it and the next plan's.
    """
    found, last = page
    if last is None or principal.queue_scope is None or (found and found[-1].plan.plan_id == last):
        return page
    later = Plan.objects.filter(namespace_id=principal.namespace_id, plan_id__gt=last).order_by("plan_id")
    following = later.values_list("plan_id", flat=True).first()
    if following is None:
        return found, None
    # Keep the hidden ID up to the first digit in which it differs from the next plan's, so that it sorts before that
    # one. Fill up with the highest hex digit, so that it does not sort before the hidden ID.
    shared = len(os.path.commonprefix([last, following]))
    return found, last[: shared + 1].ljust(len(last), "f")


def _with_readable_definition(principal: Principal, document: Document, raw: str) -> Document:
    """Returns the document, with the definition's `task.payload` set to null unless the caller has `plans:read`."""
    if principal.may(Action.PLANS_READ):
        return document
    members = parse_document(raw).members()
    definition: Document = {name: RawJson(node.raw) for name, node in members.items()}
    task_members = {name: RawJson(node.raw) for name, node in members["task"].members().items()}
    definition["task"] = {**task_members, "payload": None}
    return {**document, "definition": definition, "contents_hidden": True}


def _tasks_in_scope(principal: Principal, task_ids: Collection[str]) -> set[str]:
    """Filters tasks by scope. A pruned task has no queue, so only an unrestricted credential sees its id."""
    if principal.queue_scope is None:
        return set(task_ids)
    queues = with_ids(Task, task_ids).values_list("task_id", "queue_id")
    return {task_id for task_id, queue_id in queues if principal.in_scope(queue_id)}


def _versions_in_scope(principal: Principal, versions: QuerySet[PlanVersion]) -> set[tuple[str, int]]:
    """(plan_id, version) of those whose task is for a queue in the scope."""
    return {
        (version.plan_id, version.version)
        for version in versions.iterator()
        if _is_for_scope(principal, version.definition)
    }


def _is_for_scope(principal: Principal, definition: str) -> bool:
    try:
        return principal.in_scope(stored_definition(definition).task.queue_id)
    except errors.OrbitError:
        return False  # the queue of an unreadable definition is unknown
