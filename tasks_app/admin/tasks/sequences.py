"""Serves the page of the sequences that a failed head has *halted*, and builds a task's Sequence tab."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from django.core.paginator import Paginator
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.access import application_ids, has_one_namespace
from tasks_app.admin.base import OrbitModelAdmin, Route
from tasks_app.admin.display import calls
from tasks_app.admin.display.columns import relative_time
from tasks_app.admin.forms.actions import operator_of_request
from tasks_app.admin.links import task_list_address
from tasks_app.admin.lists.paging import SEARCH_MODE
from tasks_app.admin.tasks.reasons import held_back_by, suspended_ids
from tasks_app.admin.tasks.task_summary import error_summary, state_badge
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.operators.rights import Right
from tasks_app.domain.reports import halts
from tasks_app.domain.sequences.sequences import sequence_id
from tasks_app.instants import to_datetime
from tasks_app.models import SequencePlace, Task, TaskSequence

ROWS_PER_PAGE: Final = 50
SEQUENCE_MODE: Final = "sequence"  # the search mode of the task list that also finds the ended tasks of a sequence
_HEAD_ACTIONS: Final = {"replay": Right.REPLAY, "dismiss": Right.DISMISS}


class HaltedSequencePages(OrbitModelAdmin):
    def routes(self) -> list[Route]:
        return [("halted-sequences/", self.halts_view, "tasks_app_halted_sequences"), *super().routes()]

    def halts_view(self, request: HttpRequest) -> HttpResponse:
        self.authorize(request)
        now_us, operator = database_now_us(), operator_of_request(request)
        page = Paginator(halts.of_tenants(application_ids(request)), ROWS_PER_PAGE).get_page(request.GET.get("page"))
        page_halts = halts.with_counts(page)
        heads = _rows([halt.head_id for halt in page_halts], may_read=operator.may(Right.READ_PAYLOAD))
        actions = [name for name, right in _HEAD_ACTIONS.items() if operator.may(right)]
        rows = [
            {
                **head,
                "halt": halt,
                "since": relative_time(to_datetime(halt.halted_at), now_us),
                "buttons": [self.row_button(head["task"], name) for name in actions],
            }
            for halt in page_halts
            if (head := heads.get(halt.head_id))
        ]
        title = _("Halted sequences")
        context = {"page": page, "rows": rows, "has_one_namespace": has_one_namespace(request)}
        return self.render(request, "halted_sequences.html", title, opts=None, content_title=title, **context)


def places(namespace_ids: Sequence[str], key: str) -> QuerySet[SequencePlace]:
    return SequencePlace.objects.filter(
        sequence_id__in=[sequence_id(namespace_id, key) for namespace_id in namespace_ids]
    )


def halt_by(task: Task) -> halts.Halt | None:
    if task.sequence_key is None:
        return None
    headed = TaskSequence.objects.filter(pk=sequence_id(task.namespace_id, task.sequence_key), head_id=task.pk)
    return next(iter(halts.with_counts(list(headed.exclude(halted_at=None)))), None)


def sequence_tab(namespace_id: str, key: str, query: Mapping[str, Any], *, may_read: bool) -> dict[str, Any]:
    in_order = places([namespace_id], key).order_by("position").values_list("task_id", flat=True)
    page = Paginator(in_order, ROWS_PER_PAGE).get_page(query.get("page"))
    rows = _rows(list(page), may_read=may_read)
    numbered = enumerate(page, page.start_index())
    search = {"q": key, SEARCH_MODE: SEQUENCE_MODE, "namespace__namespace_id__exact": namespace_id}
    return {
        "page": page,
        "rows": [(number, rows[task_id]) for number, task_id in numbered if task_id in rows],
        "search_address": task_list_address(**search),
    }


def _rows(task_ids: Sequence[str], *, may_read: bool) -> dict[str, dict[str, Any]]:
    selected = with_ids(Task, task_ids).prefetch_related("handler", "namespace__application")
    tasks = list(calls.with_payload_start(selected, may_read=may_read))
    suspended = suspended_ids(tasks)
    ready_reasons = held_back_by(tasks)
    return {
        task.pk: {
            "task": task,
            "call": call,
            "state": state_badge(task, is_suspended=task.pk in suspended),
            "held_back_by": ready_reasons.get(task.pk),
            "error": error_summary(task) if may_read else task.error_code,
        }
        for task, call in calls.with_calls(tasks)
    }
