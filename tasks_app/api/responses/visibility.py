"""Builds the documents of tasks and plans with only what the calling credential may see.

Payloads, results and errors need the permission to read, even in the response to a cancel. A task in the queue scope
may have a parent or a plan outside it, and the IDs of such objects are left out.
"""

import operator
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
from tasks_app.domain.queries.reads import TaskView
from tasks_app.domain.queries.wait_reasons import Waiting
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.models import Plan, PlanFiring, PlanVersion, Task
from tasks_app.states import Action
from tasks_app.wire.strict_json import parse_document

_LISTS_OF_TASKS = ("holders", "unknown_children")


def task(principal: Principal, view: TaskView, *, wait_reason: Waiting | None = None, reveal: bool = False) -> Document:
    """Returns the document of a whole task. A hidden payload is null, because the schema requires that member."""
    (view,) = tasks(principal, [view])
    if view.is_sensitive and not reveal:
        view = replace(view, payload=None)
    if principal.may(Action.TASKS_READ):
        return documents.task_document(view, principal.policy, waiting=waiting(principal, wait_reason))
    redacted = replace(view, payload=None, result=None, error=None)
    return {**documents.task_document(redacted, principal.policy), "contents_hidden": True}


def tasks(principal: Principal, views: Sequence[TaskView]) -> Sequence[TaskView]:
    """Hides the IDs of parents and plans outside the scope. A replay and its source are always in the same queue."""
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
    """Hides the IDs outside the scope in a task's reason for waiting."""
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
    """Hides a blocking task outside the scope, which an earlier version of the plan may have sent to another queue."""
    blocked = view.blocked
    if blocked is not None and blocked.task_id and not _tasks_in_scope(principal, [blocked.task_id]):
        view = replace(view, blocked=replace(blocked, task_id=None, task_state=None))
    document = documents.plan_document(view)
    return document if view.definition is None else _with_readable_definition(principal, document, view.definition)


def plan_version(principal: Principal, version: PlanVersion) -> Document:
    return _with_readable_definition(principal, documents.plan_version_document(version), version.definition)


def firings(principal: Principal, page: tuple[list[PlanFiring], int | None]) -> tuple[Sequence[PlanFiring], int | None]:
    """Filters one plan's firings by scope, because each version of the plan names its own queue."""
    page_firings, before = page
    if principal.queue_scope is None or not page_firings:
        return page
    versions = PlanVersion.objects.filter(
        plan_id=page_firings[0].plan_id, version__in={firing.version for firing in page_firings}
    )
    visible = _versions_in_scope(principal, versions)
    return [firing for firing in page_firings if (firing.plan_id, firing.version) in visible], before


def plans(principal: Principal, page: tuple[list[PlanView], str | None]) -> tuple[Sequence[PlanView], str | None]:
    """Returns a page of plans with a position that does not reveal the ID of a plan outside the scope.

    A client can decode the cursor. So if the last plan that was read is a hidden one, its ID is replaced with a made-up
    one, from which the list continues in the same way.
    """
    visible_plans, last_id = page
    if last_id is None or principal.queue_scope is None:
        return page
    if visible_plans and visible_plans[-1].plan.plan_id == last_id:
        return page
    later = Plan.objects.filter(namespace_id=principal.namespace_id, plan_id__gt=last_id).order_by("plan_id")
    next_id = later.values_list("plan_id", flat=True).first()
    if next_id is None:
        return visible_plans, None
    # Keep the hidden ID up to the first digit in which it differs from the next plan's, and fill up with "f". For
    # example, between a137 and a582 the result is a1ff. It sorts before the next plan, and not before the hidden one.
    common_digits = list(map(operator.eq, last_id, next_id, strict=True)).index(False)
    return visible_plans, last_id[: common_digits + 1].ljust(len(last_id), "f")


def _with_readable_definition(principal: Principal, document: Document, raw: str) -> Document:
    if principal.may(Action.PLANS_READ):
        return document
    members = parse_document(raw).members()
    definition: Document = {name: RawJson(node.raw) for name, node in members.items()}
    task_members = {name: RawJson(node.raw) for name, node in members["task"].members().items()}
    definition["task"] = {**task_members, "payload": None}
    return {**document, "definition": definition, "contents_hidden": True}


def _tasks_in_scope(principal: Principal, task_ids: Collection[str]) -> set[str]:
    """A pruned task has no queue, so it is outside any limited scope."""
    if principal.queue_scope is None:
        return set(task_ids)
    queues = with_ids(Task, task_ids).values_list("task_id", "queue_id")
    return {task_id for task_id, queue_id in queues if principal.in_scope(queue_id)}


def _versions_in_scope(principal: Principal, versions: QuerySet[PlanVersion]) -> set[tuple[str, int]]:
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
