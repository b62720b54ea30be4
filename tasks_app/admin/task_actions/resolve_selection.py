"""The confirmation page for resolving the UNKNOWN tasks that match the task list's filters.

The decision must cover only the attempts that the operator has reviewed, so a task that has changed since is skipped.
"""

import uuid
from collections import Counter
from typing import Any, Final, NamedTuple

from django import forms
from django.contrib import admin, messages
from django.core import signing
from django.core.exceptions import PermissionDenied
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse
from django.utils.translation import gettext_lazy as _
from unfold.widgets import UnfoldBooleanWidget

from tasks_app.admin.access import namespace_ids
from tasks_app.admin.base import OrbitModelAdmin, Route
from tasks_app.admin.display import error_messages
from tasks_app.admin.forms import fields
from tasks_app.admin.forms.actions import operator_of_request
from tasks_app.admin.lists.paging import KeysetChangeList
from tasks_app.admin.task_actions.bulk_operations import TITLES
from tasks_app.admin.task_actions.bulk_selection import (
    ALREADY_SENT,
    FORM_TASKS_MAX,
    covers_everything,
    read_selected,
    selected_list,
    signed_selection,
    to_confirmation,
    to_operation,
)
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.inquiries.status import needs_person
from tasks_app.domain.operators import bulk
from tasks_app.domain.operators.rights import Right
from tasks_app.errors import IdempotencyConflict, OrbitError
from tasks_app.models import BulkVerb, Queue, Step, Task
from tasks_app.states import StepState

SALT: Final = "orbit.admin.resolve"


class Selection(NamedTuple):
    user: str
    key: str  # the idempotency key
    waiting: dict[str, int]  # the revisions of the tasks that wait for an operator, by task ID
    automatic: dict[str, int]  # likewise for the tasks that Orbit is still asking workers about
    left_out: int  # how many more tasks match than the form can hold


class _Group(NamedTuple):
    """A line of the page: how many selected tasks have this handler, queue and open step."""

    handler: str
    queue: Queue
    open_step: str | None
    tasks: int


class ResolveManyForm(forms.Form):
    drawn = forms.CharField(widget=forms.HiddenInput)  # the signed Selection
    decision = fields.Radios(
        label=_("Outcome"),
        choices=[
            (Decision.SUCCEEDED.value, _("The tasks succeeded. Mark them as succeeded, with the result null.")),
            (Decision.FAILED.value, _("The tasks failed. Move them to the dead letters.")),
            (Decision.RETRY.value, _("The tasks had no effect. Run them again.")),
        ],
    )
    automatic = forms.BooleanField(widget=UnfoldBooleanWidget)
    reason = fields.reason(rows=2)

    def __init__(self, *args: Any, request: HttpRequest, selection: Selection, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.selection = selection
        task_ids = [*selection.waiting, *selection.automatic]
        rows, self.samples = read_selected(request, task_ids, "task_id", "handler__handler", "queue_id")
        self.groups = _groups(task_ids, rows)
        if selection.automatic:
            label = _("Also decide the tasks that Orbit is still resolving automatically (%(count)d)")
            self.fields["automatic"].label = label % {"count": len(selection.automatic)}
            # If no task waits for an operator, an unchecked box would leave nothing to decide.
            self.fields["automatic"].required = not selection.waiting
        else:
            del self.fields["automatic"]
        # Marking a task with an open step as succeeded would skip its remaining steps, so Orbit refuses that.
        if all(group.open_step for group in self.groups):
            self.fields["decision"] = fields.Radios(
                label=_("Outcome"),
                choices=[
                    (Decision.RETRY.value, _("The open steps had no effect. Run them again.")),
                    (Decision.FAILED.value, _("The tasks failed. Move them to the dead letters.")),
                ],
            )


class ResolveSelectionPage(OrbitModelAdmin):
    """Adds the page to the tasks' admin. Its route must come before that of the other bulk actions."""

    @admin.action(description=_("Resolve selected tasks"), permissions=["resolve"])
    def resolve_selected(self, request: HttpRequest, chosen: QuerySet[Task]) -> HttpResponse:
        return to_confirmation(request, "resolve", chosen)

    def has_resolve_permission(self, request: HttpRequest) -> bool:
        return operator_of_request(request).may(Right.RECONCILE)

    def routes(self) -> list[Route]:
        return [("bulk/resolve/", self.resolve_view, "tasks_app_resolve"), *super().routes()]

    def resolve_view(self, request: HttpRequest) -> HttpResponse:
        self.authorize(request, Right.RECONCILE)
        form = _sent_form(request) if request.method == "POST" else None
        if form is not None and form.is_valid():
            try:
                return to_operation(request, _store(request, form))
            except IdempotencyConflict:
                messages.warning(request, ALREADY_SENT)
                form = None
            except OrbitError as error:
                messages.error(request, error_messages.explain(error))
        listing = selected_list(self, request)
        form = form or _new_form(request, listing)
        context = {
            "form": form,
            "listing": listing,
            "covers_everything": covers_everything(listing),
            "count": sum(group.tasks for group in form.groups),
            "open_steps": sum(group.tasks for group in form.groups if group.open_step),
        }
        return self.render(request, "resolve.html", TITLES[BulkVerb.RESOLVE], **context)


def _new_form(request: HttpRequest, listing: KeysetChangeList) -> ResolveManyForm:
    unknown = listing.queryset.filter(namespace_id__in=namespace_ids(request), attention="UNKNOWN")
    revisions = unknown.order_by("task_id").values_list("task_id", "revision")
    is_waiting = needs_person(database_now_us())
    waiting = dict(revisions.filter(is_waiting)[:FORM_TASKS_MAX])
    automatic = dict(revisions.exclude(is_waiting)[: FORM_TASKS_MAX - len(waiting)])
    is_full = len(waiting) + len(automatic) == FORM_TASKS_MAX
    left_out = max(0, unknown.count() - FORM_TASKS_MAX) if is_full else 0
    selection = Selection(operator_of_request(request).name, str(uuid.uuid4()), waiting, automatic, left_out)
    return ResolveManyForm(
        initial={"drawn": signing.dumps(selection, salt=SALT, compress=True)}, request=request, selection=selection
    )


def _sent_form(request: HttpRequest) -> ResolveManyForm | None:
    if (signed := signed_selection(request, SALT)) is None:
        return None
    selection = Selection(*signed)
    if selection.user != operator_of_request(request).name:
        raise PermissionDenied
    return ResolveManyForm(request.POST, request=request, selection=selection)


def _store(request: HttpRequest, form: ResolveManyForm) -> str:
    """Stores the bulk operation, and returns its ID."""
    selection, entered = form.selection, form.cleaned_data
    return bulk.confirm(
        operator_of_request(request),
        BulkVerb.RESOLVE,
        selection.waiting | (selection.automatic if entered.get("automatic") else {}),
        key=selection.key,
        reason=entered["reason"],
        decision=entered["decision"],
        left_out=selection.left_out,
    )


def _groups(task_ids: list[str], rows: list[tuple[Any, ...]]) -> list[_Group]:
    open_steps = dict(Step.objects.filter(task_id__in=task_ids, state=StepState.OPEN).values_list("task_id", "name"))
    counts = Counter((handler, queue_id, open_steps.get(task_id)) for task_id, handler, queue_id in rows)
    queue_ids = {queue_id for _handler, queue_id, _step in counts}
    queues = Queue.objects.select_related("namespace__application").in_bulk(queue_ids)
    return [_Group(handler, queues[queue_id], step, tasks) for (handler, queue_id, step), tasks in counts.most_common()]
