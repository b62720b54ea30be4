"""Serves the page that groups UNKNOWN tasks by incident and handler, and describes incidents in the task list.

An attempt is *lost* if its lease expired, or if its worker reported that it was killed. Only a report gives a task a
`loss_code` and a `loss_message`.
"""

from collections.abc import Container, Sequence
from itertools import islice
from typing import Final, NamedTuple
from urllib.parse import urlencode

from django.core.paginator import Paginator
from django.db.models import F, Q
from django.http import HttpRequest, HttpResponse
from django.utils.functional import Promise
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.access import namespace_ids
from tasks_app.admin.base import Route
from tasks_app.admin.display.columns import relative_time
from tasks_app.admin.forms.actions import operator_of_request
from tasks_app.admin.lists.filters import NameFilter, sessions_named
from tasks_app.admin.lists.paging import scan_of
from tasks_app.admin.task_actions.resolve_selection import ResolveSelectionPage
from tasks_app.admin.tasks.task_filters import HandlerFilter
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.core.records.late_attempts import reporting_workers
from tasks_app.domain.inquiries.status import needs_person
from tasks_app.domain.operators.rights import Right
from tasks_app.domain.unknown import Cause, Incident, UnknownTask, open_incidents, reported_loss, unknown_tasks
from tasks_app.instants import to_datetime
from tasks_app.models import Attempt, Namespace, Task
from tasks_app.states import AttemptState, TaskState

INCIDENTS_PER_PAGE: Final = 20
FILTERED_TASKS_MAX: Final = 10_000  # the filter puts their IDs into one statement
_CAUSES: Final = {
    Cause.WORKER_LOST: _("A worker was lost while it ran these tasks"),
    Cause.TIMEOUT: _("These tasks exceeded their timeout"),
    Cause.REPORTED: _("These tasks reported an unknown outcome, or failed in an open step"),
    Cause.RESTORED: _("These tasks may have run before the database was restored"),
    Cause.BEFORE_BACKUP: _("These tasks had started before the backup, and may also have run after it"),
}


class _LossText(NamedTuple):
    heading: Promise
    detail: Promise


_LEASE_EXPIRED: Final = _LossText(_CAUSES[Cause.WORKER_LOST], _("Worker lost: %(worker)s"))
_LOSSES: Final[dict[str | None, _LossText]] = {
    "PROCESS_DIED": _LossText(_("The processes that ran these tasks died"), _("Process died: %(worker)s")),
    "DRAIN_EXPIRED": _LossText(
        _("A worker killed these tasks when its time to shut down ran out"), _("Killed at shutdown: %(worker)s")
    ),
}


class _Group(NamedTuple):
    """The tasks of one incident that have the same handler."""

    handler: str
    query: str  # the query string of the task list that shows them
    error_codes: list[str]
    tasks: int
    open_steps: int
    automatic: int  # tasks that need no operator yet, because Orbit is asking workers about the outcome
    still_running: int  # tasks whose worker reports that it still runs the attempt


class UnknownOutcomePages(ResolveSelectionPage):
    def routes(self) -> list[Route]:
        return [("unknown/", self.incidents_view, "tasks_app_unknown"), *super().routes()]

    def incidents_view(self, request: HttpRequest) -> HttpResponse:
        self.authorize(request)
        incident_id, session_id, task_id = map(request.GET.get, ("incident", "session", "task"))
        matching = [
            incident
            for incident in open_incidents(namespace_ids(request))
            if (not incident_id or incident_id == incident.incident_id)
            and (not session_id or session_id in incident.workers)
            and (not task_id or any(task.task_id == task_id for task in incident.tasks))
        ]
        page = Paginator(matching, INCIDENTS_PER_PAGE).get_page(request.GET.get("page"))
        context = {
            "page": page,
            "incidents": _cards(request, list(page)),
            "is_filtered": bool(incident_id or session_id or task_id),
            "may_resolve": self.has_resolve_permission(request),
            "opts": None,
            "content_title": _("Unknown outcomes"),
        }
        return self.render(request, "unknown_outcomes.html", _("Unknown outcomes"), **context)


def _cards(request: HttpRequest, on_page: Sequence[Incident]) -> list[dict[str, object]]:
    now_us = database_now_us()
    may_read = operator_of_request(request).may(Right.READ_PAYLOAD)
    namespaces = Namespace.objects.select_related("application").in_bulk(
        {incident.namespace_id for incident in on_page}
    )
    worker_names = {name for incident in on_page for name in incident.workers.values()}
    # A task can outlive its worker's session, so only the sessions that still exist get a link.
    existing_sessions = {session_id for name in worker_names for session_id in sessions_named(request, name)}
    still_running = reporting_workers([task.task_id for incident in on_page for task in incident.tasks])
    return [
        {
            "id": incident.incident_id,
            "cause": _heading(incident),
            "losses": sorted({task.loss_message for task in incident.tasks if may_read and task.loss_message}),
            "namespace": namespaces.get(incident.namespace_id),
            "since": relative_time(to_datetime(incident.first_at), now_us),
            "workers": [
                (name, session_id if session_id in existing_sessions else None)
                for session_id, name in incident.workers.items()
            ],
            "query": _query(incident),
            "groups": [
                _group(incident, handler, tasks, still_running) for handler, tasks in incident.by_handler.items()
            ],
        }
        for incident in on_page
    ]


def _heading(incident: Incident) -> Promise:
    """Names the reported kind of loss if all tasks share it, and otherwise the incident's general cause."""
    code, *others = {task.loss_code for task in incident.tasks}
    return _LOSSES[code].heading if code in _LOSSES and not others else _CAUSES[incident.cause]


def _group(incident: Incident, handler: str, tasks: Sequence[UnknownTask], running: Container[str]) -> _Group:
    return _Group(
        handler=handler,
        query=_query(incident, handler_name=handler),
        error_codes=sorted({code for task in tasks if (code := task.error_code or task.loss_code)}),
        tasks=len(tasks),
        open_steps=sum(task.has_open_step for task in tasks),
        automatic=sum(not task.needs_person for task in tasks),
        still_running=sum(task.task_id in running for task in tasks),
    )


def _query(incident: Incident, **filters: str) -> str:
    """Returns the query string that filters the task list to the incident's UNKNOWN tasks."""
    return urlencode({"attention": "UNKNOWN", "incident": incident.incident_id, **filters})


def list_details(rows: Sequence[Task]) -> dict[str, str]:
    """Returns the task list's note for UNKNOWN tasks, by task ID.

    "Resolving automatically" takes precedence over "Still running", and that over a lost worker.
    """
    unknown = [task for task in rows if task.state == TaskState.UNKNOWN]
    if not unknown:
        return {}
    unexplained = [task.task_id for task in unknown if task.error_code is None]
    lost = Attempt.objects.filter(task_id__in=unexplained, number=F("task__attempts"), state=AttemptState.LOST)
    details = {}
    for task_id, worker_name, error in lost.values_list("task_id", "worker_name", "error"):
        texts = _LOSSES.get(reported_loss(error).get("code"), _LEASE_EXPIRED)
        details[task_id] = str(texts.detail) % {"worker": worker_name}
    for task_id, worker_name in reporting_workers([task.task_id for task in unknown]).items():
        details[task_id] = gettext("Still running: %(worker)s") % {"worker": worker_name}
    automatic = Task.objects.filter(~needs_person(database_now_us()), pk__in=[task.task_id for task in unknown])
    return details | dict.fromkeys(automatic.values_list("task_id", flat=True), gettext("Resolving automatically"))


class IncidentFilter(NameFilter):
    title = _("Incident")
    parameter_name = "incident"

    def has_output(self) -> bool:
        return bool(self.value())  # Only links set this filter, so it is hidden while it has no value.

    def condition(self, request: HttpRequest, name: str) -> Q:
        # The handler's filter is applied here too, or the tasks of other handlers could use up `FILTERED_TASKS_MAX`.
        # `HandlerFilter` strips its value, so the stripped name matches as well.
        handler = request.GET.get(HandlerFilter.parameter_name)
        matching = (
            task.task_id
            for namespace_id in namespace_ids(request)
            for task in unknown_tasks(namespace_id)
            if task.incident_id == name and (not handler or task.handler in (handler, handler.strip()))
        )
        task_ids = list(islice(matching, FILTERED_TASKS_MAX))
        if next(matching, None) is not None:
            note = gettext("Only the oldest %(count)d tasks of the incident are included. Resolve them to see more.")
            scan_of(request).notes.append(note % {"count": FILTERED_TASKS_MAX})
        return Q(pk__in=task_ids)
