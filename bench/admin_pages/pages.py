"""Lists the URLs to measure. Lists, filters and actions come from the admin site, so new ones are included."""

from collections.abc import Iterator
from datetime import timedelta
from typing import Any
from urllib.parse import urlencode

from django.contrib import admin
from django.contrib.auth.models import User
from django.db.models import Count
from django.http import HttpRequest
from django.test import RequestFactory
from django.urls import reverse

from tasks_app.admin.base import OrbitModelAdmin
from tasks_app.admin.display import key_links
from tasks_app.admin.forms.actions import operator_of_request
from tasks_app.domain.core.records.references import idempotency_keys
from tasks_app.domain.reports import keys
from tasks_app.models import Application, Child, Queue, Task
from tasks_app.states import TaskState

Page = tuple[str, str]  # kind, URL
Query = dict[str, str]

TASKS = "/admin/tasks_app/task/"
NOTHING = "no-such-value"  # a filter that matches nothing reads the most rows
CHOICES_MAX = 3  # values tried for each filter of a list other than the task list


def applications_by_size() -> list[Application]:
    def size(application: Application) -> int:
        namespaces = list(application_queues(application).values_list("namespace_id", flat=True))
        return Task.objects.filter(namespace_id__in=namespaces).count()

    return sorted(Application.objects.all(), key=size)


def application_queues(application: Application) -> Any:
    """The queue with the most unfinished tasks comes first."""
    return Queue.objects.filter(application_id=application.pk).order_by("-unfinished")


def of(user: User, application: Application) -> Iterator[Page]:
    """Yields the pages of one user. Filters and objects are taken from `application`."""
    request = RequestFactory().get("/admin/")
    request.user = user
    queue = application_queues(application)[0]
    yield from _dashboard(application, queue)
    yield from _task_lists(request, queue)
    yield from _task_pages(request, queue)
    yield from _bulk_confirmations(queue)
    yield from _fairness_keys(application)
    for model_admin in admin.site._registry.values():
        is_visible = isinstance(model_admin, OrbitModelAdmin) and model_admin.has_view_permission(request)
        if is_visible and model_admin.model is not Task:
            yield from _model_pages(request, model_admin, queue)


def _url(path: str, *queries: Query) -> str:
    return f"{path}?{urlencode({name: value for query in queries for name, value in query.items()})}"


def _dashboard(application: Application, queue: Queue) -> Iterator[Page]:
    for period in ("hour", "day", "week"):
        for by in ("application", "queue", "handler"):
            yield "Dashboard", _url("/admin/", {"period": period, "by": by})
    for scope in ({"application": application.pk}, {"queue": queue.pk}):
        yield "Dashboard", _url("/admin/", {"period": "week", "by": "handler"}, scope)
    for name in ("queue_backlog", "fairness", "dead_letters"):
        yield "Backlog, fairness, dead letters", reverse(f"admin:tasks_app_{name}")


def _scopes(queue: Queue) -> list[Query]:
    return [{"namespace__namespace_id__exact": queue.namespace_id}, {"queue__queue_id__exact": queue.pk}]


def _filter_choices(request: HttpRequest, model_admin: Any) -> Iterator[list[Query]]:
    """Yields the values of each filter that has a fixed set of them."""
    for spec in model_admin.get_changelist_instance(request).filter_specs:
        choices = getattr(spec, "lookup_choices", None) or getattr(getattr(spec, "field", None), "flatchoices", ())
        name = getattr(spec, "parameter_name", None) or getattr(spec, "lookup_kwarg", None)
        yield [{name: str(choice[0])} for choice in choices if isinstance(choice, tuple | list)]


def _task_lists(request: HttpRequest, queue: Queue) -> Iterator[Page]:
    task = Task.objects.filter(queue_id=queue.pk, state=TaskState.SUCCEEDED)[:1].get()
    key = idempotency_keys([task.pk]).get(task.pk, NOTHING)
    handler, rare = {"handler_name": task.handler.handler}, {"code": NOTHING}
    since = {"created_from": (task.created_at - timedelta(days=30)).isoformat()}
    before = {"created_before": (task.created_at + timedelta(days=3)).isoformat()}

    single = [{}, {"_oldest": "1"}, {"_after": task.pk}, handler, rare, since, before, {"worker": NOTHING}]
    single.append({"tag": NOTHING})
    for choices in _filter_choices(request, admin.site.get_model_admin(Task)):
        single += choices if len(choices) <= len(TaskState) else choices[:: len(choices) - 1]
    for query in single:
        yield "Task list, one filter", _url(TASKS, query)

    states = [{"state__exact": state} for state in (TaskState.READY, TaskState.SUCCEEDED, TaskState.FAILED)]
    conditions = [{"attention": "DEAD"}, *({"question": one} for one in ("late", "overdue", "held", "retrying"))]
    for query in (*states, *conditions, handler, {"made": "7d"}):
        yield "Task list, several filters", _url(TASKS, query, rare)
    for scope in _scopes(queue):
        for query in (rare, rare | {"_oldest": "1"}, rare | {"_after": task.pk}, rare | before, handler, *conditions):
            yield "Task list, several filters", _url(TASKS, scope, query)
        for state in states:
            yield "Task list, several filters", _url(TASKS, scope, state)
        yield "Task list, several filters", _url(TASKS, scope, states[0], rare)

    terms = (task.pk, key, key[:-2], key[:-4], key[:1], task.handler.handler, "mailbox full", "22", NOTHING)
    for term in terms:
        yield "Task search", _url(TASKS, {"q": term})
    for narrowed in (*_scopes(queue), conditions[0], states[0], rare):
        for query in ({"q": key[:1], "_by": "prefix"}, {"q": NOTHING, "_by": "error"}):
            yield "Task search", _url(TASKS, narrowed, query)
    for narrowed in ({}, since, before, *(scope | since for scope in _scopes(queue)), conditions[0] | since):
        yield "Payload search", _url(TASKS, narrowed, {"payload_text": NOTHING})


def _task_pages(request: HttpRequest, queue: Queue) -> Iterator[Page]:
    model_admin = admin.site.get_model_admin(Task)
    in_queue = Task.objects.filter(queue_id=queue.pk)
    tasks = [task for state in TaskState for task in in_queue.filter(state=state)[:1]]
    for task in tasks:
        yield "Task page", model_admin.address("change", task.pk)
    yield "Task page", _url(model_admin.address("change", tasks[-1].pk), {"tab": "events"})
    yield from _action_forms(request, model_admin, tasks)
    yield "Action forms", reverse("admin:tasks_app_task_export")

    families = Child.objects.values_list("parent_id").annotate(children=Count("*")).order_by("-children")
    for parent in model_admin.get_queryset(request).filter(pk__in=[pk for pk, _children in families[:1]]):
        for query in ({}, {"tab": "children"}, {"tab": "children", "page": "200"}):
            yield "Task with the most children", _url(model_admin.address("change", parent.pk), query)
        for _kind, url in _action_forms(request, model_admin, [parent]):
            yield "Task with the most children", url


def _action_forms(request: HttpRequest, model_admin: Any, targets: list[Any]) -> Iterator[Page]:
    for action in model_admin.object_actions:
        target = next(filter(action.applies_to, targets), None)
        if target is not None and action.is_allowed_for(operator_of_request(request)):
            yield "Action forms", model_admin.action_address(target, action)
    for action in getattr(model_admin, "create_actions", ()):
        if action.is_allowed_for(operator_of_request(request)):
            yield "Action forms", model_admin.address("create", action.name)


def _bulk_confirmations(queue: Queue) -> Iterator[Page]:
    queries = ({}, _scopes(queue)[1], {"code": NOTHING}, {"q": NOTHING})
    for verb, tab in (("replay", {"attention": "DEAD"}), ("dismiss", {}), ("cancel", {"state__exact": "READY"})):
        for query in (*queries, *([tab] if tab else [])):
            yield "Bulk confirmation", _url(reverse("admin:tasks_app_bulk", args=[verb]), query)


def _fairness_keys(application: Application) -> Iterator[Page]:
    """The busiest key and an unused one, in each queue that has keys."""
    kind = "Fairness keys"
    for queue in application_queues(application).filter(has_fairness_keys=True):
        yield kind, reverse("admin:tasks_app_queue_change", args=[queue.pk])
        for key in (*(report.key for report in keys.busiest(queue, 1).keys), NOTHING):
            yield kind, key_links.page(queue.pk, key)
            yield kind, key_links.tasks(queue.pk, key)
            yield kind, key_links.cancellation(queue.pk, key)
            yield kind, _url(TASKS, {"fairness_key": key, "state__exact": TaskState.FAILED})
            for task in Task.objects.filter(queue_id=queue.pk, state=TaskState.READY, fairness_key=key)[:1]:
                yield kind, reverse("admin:tasks_app_task_change", args=[task.pk])


def _model_pages(request: HttpRequest, model_admin: Any, queue: Queue) -> Iterator[Page]:
    name = model_admin.opts.model_name
    kinds = {"auditentry": "Audit log", "queue": "Queues", "fairnesskey": "Fairness keys"}
    kinds |= dict.fromkeys(("attempt", "event", "idempotencyrecord"), "Attempts, events, idempotency keys")
    kind = kinds.get(name, "Other lists and objects")
    queries: list[Query] = [{}, {"q": NOTHING}] if model_admin.search_fields else [{}]
    if name in kinds:
        queries.append({"_oldest": "1"})
    for choices in _filter_choices(request, model_admin):
        queries += choices[-CHOICES_MAX:] if name in kinds else choices[-1:]
    for query in queries:
        yield kind, _url(model_admin.address("changelist"), query)

    targets = [queue] if name == "queue" else list(model_admin.get_changelist_instance(request).result_list)
    for target in targets[:1]:
        yield kind, model_admin.address("change", target.pk)
    yield from _action_forms(request, model_admin, targets)
