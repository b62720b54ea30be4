"""Serves the page that groups dead letters by queue, handler and error code."""

from django.http import HttpRequest, HttpResponse
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.access.tenant_scope import application_ids
from tasks_app.admin.base import Route
from tasks_app.admin.display.columns import relative_time
from tasks_app.admin.forms.actions import operator_of_request
from tasks_app.admin.task_actions.bulk_selection import BulkSelectionPages
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain import retention
from tasks_app.domain.operators.rights import Right
from tasks_app.domain.reports import attention
from tasks_app.instants import to_datetime


class DeadLetterPages(BulkSelectionPages):
    def routes(self) -> list[Route]:
        return [("dead-letters/", self.groups_view, "tasks_app_dead_letters"), *super().routes()]

    def groups_view(self, request: HttpRequest) -> HttpResponse:
        self.authorize(request)
        now_us, operator = database_now_us(), operator_of_request(request)
        groups, is_cut = attention.dead_groups(application_ids(request))

        def ago(at_us: int) -> str:
            return relative_time(to_datetime(at_us), now_us)

        context = {
            "groups": [(group, ago(group.first_at), ago(group.last_at)) for group in groups],
            "opts": None,
            "content_title": _("Dead letters"),
            "is_cut": is_cut,
            "grouped_max": attention.GROUPED_MAX,
            "kept_days": retention.dead_letters_days(),
            "may_replay": operator.may(Right.REPLAY_MANY),
            "may_dismiss": operator.may(Right.DISMISS_MANY),
        }
        return self.render(request, "dead_letters.html", _("Dead letters"), **context)
