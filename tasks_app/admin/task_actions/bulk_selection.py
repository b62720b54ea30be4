"""The confirmation page for replaying, dismissing, canceling or running all tasks that match the task list's filters.

A *small* selection lists each task's ID and revision. A *large* one has more than `FORM_TASKS_MAX` tasks, so it has
only the list's query string and the time at which the page was rendered. "Run now" has two pages, of which one includes
the delayed tasks.

An `action` is the slug in a page's URL, and stands for a `BulkVerb`. `listing` is the task list with the page's filters
and search. Its `scan` says how the matches are found, including the *search mode*: what the search term is taken to be.
"""

import uuid
from collections import Counter
from typing import Any, Final, NamedTuple

from django import forms
from django.contrib import admin, messages
from django.core import signing
from django.core.exceptions import PermissionDenied
from django.db.models import Count, Exists, Max, Min, OuterRef, Q, QuerySet
from django.http import Http404, HttpRequest, HttpResponse, QueryDict
from django.shortcuts import redirect
from django.urls import reverse
from django.utils.translation import gettext_lazy as _
from django.utils.translation import ngettext
from unfold.widgets import UnfoldBooleanWidget

from tasks_app.admin.access import application_ids, namespace_ids
from tasks_app.admin.base import OrbitModelAdmin, Route
from tasks_app.admin.display import calls, error_messages
from tasks_app.admin.display.columns import relative_time
from tasks_app.admin.display.labels import state_label
from tasks_app.admin.forms import fields
from tasks_app.admin.forms.actions import LIST_FILTERS, operator_of_request, with_list_filters
from tasks_app.admin.lists.paging import KeysetChangeList
from tasks_app.admin.task_actions.bulk_operations import TITLES
from tasks_app.admin.task_actions.outbox_selection import covers_outboxes, standing_cancel_of
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.cancels import standing_cancels
from tasks_app.domain.cancels.cancellation import CANCELABLE
from tasks_app.domain.cancels.standing_cancels import caused_by_cancel
from tasks_app.domain.controls import bulk_actions
from tasks_app.domain.controls.run_now import IS_DELAYED
from tasks_app.domain.core.records import stopped
from tasks_app.domain.operators import bulk
from tasks_app.domain.operators.rights import Right
from tasks_app.domain.workflows.children import FLOW_HANDLER
from tasks_app.errors import IdempotencyConflict, OrbitError
from tasks_app.instants import to_datetime
from tasks_app.limits import STRICT_PRIORITY_MAX, STRICT_PRIORITY_MIN
from tasks_app.models import BulkVerb, Child, Handler, Queue, Task
from tasks_app.states import RetryMode, Steps, TaskState

FORM_TASKS_MAX: Final = 5000
FORM_SECONDS_MAX: Final = 3600
SALT: Final = "orbit.admin.bulk"
ALREADY_SENT: Final = _("This form was already sent with other values. Review the selection again.")
SAMPLES_SHOWN: Final = 25
GROUPS_SHOWN_MAX: Final = 20
_RISK_COLUMNS: Final = ("steps", "retry_mode", "attempts")  # these tell whether a replay could repeat a side effect

WITHOUT_DELAYED: Final = "run-now"
WITH_DELAYED: Final = "run-now-with-delayed"
_VERBS: Final = {
    "replay": BulkVerb.REPLAY,
    "dismiss": BulkVerb.DISMISS,
    "cancel": BulkVerb.CANCEL,
    WITHOUT_DELAYED: BulkVerb.RUN_NOW,
    WITH_DELAYED: BulkVerb.RUN_NOW,
}
# The domain's class for each verb. Its `STATES` and `ELIGIBLE` say which tasks the verb applies to.
_ACTIONS: Final[dict[BulkVerb, type[bulk_actions.Verb]]] = {
    BulkVerb.REPLAY: bulk_actions.Replay,
    BulkVerb.DISMISS: bulk_actions.Dismiss,
    BulkVerb.CANCEL: bulk_actions.Cancel,
    BulkVerb.RUN_NOW: bulk_actions.RunNow,
}
_CONFIRMATION: Final = "tasks_app_bulk"
_STATE_FILTERS: Final = {"state__exact", "attention"}


class Selection(NamedTuple):
    """What a confirmation page showed. A large selection has a `query`, and a small one has `revisions`."""

    user: str
    verb: str
    key: str  # makes a form that is sent twice store one operation
    revisions: list[tuple[str, int]]  # task ID, revision
    query: str | None = None  # the query string with which a large selection is read again
    rendered_at_us: int = 0
    search_mode: str | None = None  # of a large selection
    # The query string of a small selection. It does not select tasks, but a standing cancel must have these filters.
    listed_by: str | None = None


def _is_large(selection: Selection) -> bool:
    return selection.query is not None


class BulkForm(forms.Form):
    drawn = forms.CharField(widget=forms.HiddenInput)  # the Selection that the page showed, signed
    children = forms.BooleanField(
        label=_("Also cancel their children"),
        initial=True,
        required=False,
        widget=UnfoldBooleanWidget,
        help_text=_("Includes all descendants, in any queue. Otherwise they still run, except the parts of a flow."),
    )
    priority = fields.Integer(
        label=_("Priority"),
        required=False,
        min_value=STRICT_PRIORITY_MIN,
        max_value=STRICT_PRIORITY_MAX,
        help_text=_("Leave empty to keep each task's priority."),
    )
    reason = fields.reason(rows=2)

    def __init__(self, *args: Any, verb: BulkVerb, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.verb = verb
        if verb is not BulkVerb.REPLAY:
            del self.fields["priority"]
        if verb is not BulkVerb.CANCEL:
            del self.fields["children"]


class BulkSelectionPages(OrbitModelAdmin):
    @admin.action(description=_("Replay selected tasks"), permissions=["replay_many"])
    def replay_selected(self, request: HttpRequest, chosen: QuerySet[Task]) -> HttpResponse:
        return to_confirmation(request, "replay", chosen)

    @admin.action(description=_("Dismiss selected tasks"), permissions=["dismiss_many"])
    def dismiss_selected(self, request: HttpRequest, chosen: QuerySet[Task]) -> HttpResponse:
        return to_confirmation(request, "dismiss", chosen)

    @admin.action(description=_("Cancel selected tasks"), permissions=["cancel_many"])
    def cancel_selected(self, request: HttpRequest, chosen: QuerySet[Task]) -> HttpResponse:
        return to_confirmation(request, "cancel", chosen)

    @admin.action(description=_("Run selected tasks now"), permissions=["run_now_many"])
    def run_now_selected(self, request: HttpRequest, chosen: QuerySet[Task]) -> HttpResponse:
        return to_confirmation(request, WITHOUT_DELAYED, chosen)

    def has_run_now_many_permission(self, request: HttpRequest) -> bool:
        return operator_of_request(request).may(Right.RUN_NOW_MANY)

    def has_replay_many_permission(self, request: HttpRequest) -> bool:
        return operator_of_request(request).may(Right.REPLAY_MANY)

    def has_dismiss_many_permission(self, request: HttpRequest) -> bool:
        return operator_of_request(request).may(Right.DISMISS_MANY)

    def has_cancel_many_permission(self, request: HttpRequest) -> bool:
        return operator_of_request(request).may(Right.CANCEL_MANY)

    def get_queryset(self, request: HttpRequest) -> QuerySet[Task]:
        """Restricts a confirmation page's tasks by queue instead of by namespace.

        The indexes of states begin with the queue, so the database can count a large backlog without reading its rows.
        """
        is_confirmation = request.resolver_match is not None and request.resolver_match.url_name == _CONFIRMATION
        if is_confirmation and application_ids(request) is not None:
            return Task.objects.filter(queue_id__in=_queue_ids(request))
        return super().get_queryset(request)

    def routes(self) -> list[Route]:
        return [("bulk/<slug:action>/", self.confirm_view, _CONFIRMATION), *super().routes()]

    def confirm_view(self, request: HttpRequest, action: str) -> HttpResponse:
        if action.lower() not in _VERBS:
            raise Http404
        verb, operator = _VERBS[action.lower()], operator_of_request(request)
        self.authorize(request, bulk.RIGHTS[verb])
        listing = selected_list(self, request)
        if request.method != "POST":
            return self._select(request, listing, verb)
        if (signed := signed_selection(request, _salt(request))) is None:
            return self._select(request, listing, verb)
        selection = Selection(*signed)
        # A large selection is read again with this request's filters, so they must be the ones that were signed.
        is_same_filter = not _is_large(selection) or selection.query == request.GET.urlencode()
        if (selection.user, selection.verb) != (operator.name, verb.value) or not is_same_filter:
            raise PermissionDenied
        form = BulkForm(request.POST, verb=verb)
        if form.is_valid():
            try:
                bulk_id = self._store(request, listing, selection, form)
                if bulk_id is None:  # No task was left to cancel, so there is no operation to show.
                    return redirect(f"{self.address('changelist')}?{list_query(request)}")
                return to_operation(request, bulk_id)
            except IdempotencyConflict:
                messages.warning(request, ALREADY_SENT)
                return self._select(request, listing, verb)
            except OrbitError as error:
                messages.error(request, error_messages.explain(error))
        return self._confirmation(request, listing, form, selection)

    def _select(self, request: HttpRequest, listing: KeysetChangeList, verb: BulkVerb) -> HttpResponse:
        user = operator_of_request(request).name
        key = str(uuid.uuid4())
        now_us = database_now_us()
        query = request.GET.urlencode()
        eligible = self._eligible(request, listing, verb)
        revisions = list(eligible.values_list("task_id", "revision")[: FORM_TASKS_MAX + 1])
        if len(revisions) <= FORM_TASKS_MAX:
            selection = Selection(user, verb.value, key, sorted(revisions), rendered_at_us=now_us, listed_by=query)
        else:
            selection = Selection(
                user, verb.value, key, [], query=query, rendered_at_us=now_us, search_mode=listing.scan.search_mode
            )
        form = BulkForm(initial={"drawn": signing.dumps(selection, salt=_salt(request), compress=True)}, verb=verb)
        return self._confirmation(request, listing, form, selection)

    def _eligible(
        self, request: HttpRequest, listing: KeysetChangeList, verb: BulkVerb, *, with_delayed: bool = False
    ) -> QuerySet[Task]:
        """Returns the tasks that `verb` applies to, filtered by namespace or queue so that an index can be used."""
        action = _ACTIONS[verb]
        # For a filter by tag, `in_states` lists the matching IDs if they are few. It only speeds up the query.
        in_states = listing.scan.candidates.in_states(action.STATES) if listing.scan.candidates else Q()
        tasks: QuerySet[Task] = listing.queryset.filter(in_states, action.ELIGIBLE).order_by()
        # The index of dead letters, whose column `attention` is DEAD, begins with the namespace. A dismissal uses it
        # unless a stopped workflow matches, and a replay if the list has only dead letters.
        replays_dead_letters = verb is BulkVerb.REPLAY and request.GET.getlist("attention") == ["DEAD"]
        dismisses_dead_letters = verb is BulkVerb.DISMISS and not _has_stopped_workflow(request, listing)
        if dismisses_dead_letters or replays_dead_letters:
            return tasks.filter(namespace_id__in=namespace_ids(request), attention="DEAD")
        if verb is BulkVerb.RUN_NOW and not (with_delayed or includes_delayed(request)):
            tasks = tasks.exclude(IS_DELAYED)
        return tasks.filter(queue_id__in=_queue_ids(request), state__in=sorted(action.STATES))

    def _large_selection(self, request: HttpRequest, listing: KeysetChangeList, selection: Selection) -> QuerySet[Task]:
        """Excludes the tasks that were submitted, or that ran or finished, after the page was rendered."""
        verb, rendered_at = BulkVerb(selection.verb), to_datetime(selection.rendered_at_us)
        column = {BulkVerb.CANCEL: "created_at", BulkVerb.RUN_NOW: "updated_at"}.get(verb, "finished_at")
        tasks = self._eligible(request, listing, verb).filter(**{f"{column}__lte": rendered_at})
        # A search settles on one mode if it finds a decisive match, such as an ID, so the mode can change with the
        # data. The operator has not seen the new mode's matches.
        return tasks if listing.scan.search_mode == selection.search_mode else tasks.none()

    def _store(
        self, request: HttpRequest, listing: KeysetChangeList, selection: Selection, form: BulkForm
    ) -> str | None:
        """Stores the operation and returns its ID, or None for a cancel of only follow-up tasks.

        An operation has at most `bulk.SELECTED_MAX` tasks, and `left_out` counts the matches beyond those.
        """
        revisions, left_out = selection.revisions, 0
        if _is_large(selection):
            tasks = self._large_selection(request, listing, selection)
            revisions = list(tasks.order_by("task_id").values_list("task_id", "revision")[: bulk.SELECTED_MAX])
            if len(revisions) == bulk.SELECTED_MAX:
                last_id, _revision = revisions[-1]
                left_out = tasks.filter(task_id__gt=last_id).count()
        # A cancel also covers calls in outboxes, but only with the filters that the operator has reviewed.
        has_reviewed_filters = request.GET.urlencode() in (selection.query, selection.listed_by)
        if form.verb is BulkVerb.CANCEL and has_reviewed_filters and covers_outboxes(listing):
            return _store_cancel_by_filter(request, listing, selection, form, dict(revisions), left_out)
        return _store_operation(request, selection, form, dict(revisions), left_out)

    def _confirmation(
        self, request: HttpRequest, listing: KeysetChangeList, form: BulkForm, selection: Selection
    ) -> HttpResponse:
        is_cancel = form.verb is BulkVerb.CANCEL
        have_ended = form.verb in (BulkVerb.REPLAY, BulkVerb.DISMISS)
        columns = ["queue_id", "handler_id", "state"]
        if have_ended:
            columns += ["error_code", *_RISK_COLUMNS]
        task_ids = [task_id for task_id, _revision in selection.revisions]
        rows, samples = read_selected(request, task_ids, *columns)
        if not _is_large(selection):
            counts = Counter(rows)
        else:
            # Unlike `_large_selection`, this ignores when the page was rendered, so that an index alone can count.
            grouped_rows = self._eligible(request, listing, form.verb).values_list(*columns).annotate(tasks=Count("*"))
            counts = Counter({tuple(group): tasks for *group, tasks in grouped_rows})
        groups, interrupted_count, unsafe_count = _without_risks(counts) if have_ended else (counts, 0, 0)
        largest_groups = groups.most_common(GROUPS_SHOWN_MAX)
        context = {
            "form": form,
            "verb": form.verb.value,
            "have_ended": have_ended,
            "count": groups.total(),
            "selected_max": bulk.SELECTED_MAX,
            "left_out": max(0, groups.total() - bulk.SELECTED_MAX),
            "groups": _named(largest_groups),
            "in_other_groups": groups.total() - sum(tasks for _group, tasks in largest_groups),
            "samples": samples,
            "other_children": _count_other_children(task_ids) if is_cancel else 0,
            "interrupted": interrupted_count if form.verb is BulkVerb.REPLAY else 0,
            "unsafe": unsafe_count if form.verb is BulkVerb.REPLAY else 0,
            "covers_outboxes": is_cancel and covers_outboxes(listing),
            "listing": listing,
            "has_unknown": any(state == TaskState.UNKNOWN for _queue_id, _handler_id, state, *_rest in groups),
            "covers_everything": covers_everything(listing),
            "back": f"{self.address('changelist')}?{list_query(request)}",
        }
        if form.verb is BulkVerb.RUN_NOW:
            scheduled = self._eligible(request, listing, form.verb, with_delayed=True)
            context["delayed"] = delayed_summary(request, scheduled, groups_max=GROUPS_SHOWN_MAX)
        return self.render(request, "select.html", TITLES[form.verb], **context)


def _store_operation(
    request: HttpRequest, selection: Selection, form: BulkForm, revisions: dict[str, int], left_out: int
) -> str:
    entered = form.cleaned_data
    return bulk.confirm(
        operator_of_request(request),
        form.verb,
        revisions,
        key=selection.key,
        reason=entered["reason"],
        priority=entered.get("priority"),
        children=entered.get("children", False),
        left_out=left_out,
    )


def _store_cancel_by_filter(
    request: HttpRequest,
    listing: KeysetChangeList,
    selection: Selection,
    form: BulkForm,
    revisions: dict[str, int],
    left_out: int,
) -> str | None:
    """Stores a cancel of the selected tasks, and a standing cancel with the same filters.

    Canceling a task can submit its `on_failure` task, which may match the same filters. Such follow-up tasks are left
    out, so that repeating a cancel does not cancel them. If no task remains, this returns None instead of the
    operation's ID.
    """
    actor, reason = operator_of_request(request).actor, form.cleaned_data["reason"]
    namespaces, standing_cancel = standing_cancel_of(
        request, listing, before=selection.rendered_at_us, actor=actor, reason=reason
    )
    follow_up_ids = caused_by_cancel(namespaces, standing_cancel.criteria, list(revisions))
    remaining = {task_id: revision for task_id, revision in revisions.items() if task_id not in follow_up_ids}
    are_all_follow_ups = bool(follow_up_ids) and not remaining
    bulk_id = None if are_all_follow_ups else _store_operation(request, selection, form, remaining, left_out)
    standing_cancels.store(namespaces, standing_cancel)
    if follow_up_ids:
        message = ngettext(
            "%(count)s task was left out because it runs in response to a canceled task. To cancel it, select its row.",
            "%(count)s tasks were left out because they run in response to canceled tasks. "
            "To cancel them, filter by their handler.",
            len(follow_up_ids),
        )
        messages.warning(request, message % {"count": len(follow_up_ids)})
    return bulk_id


def covers_everything(listing: KeysetChangeList) -> bool:
    """Whether the list is narrowed at most by state, so that it spans every queue and handler."""
    return not listing.query and listing.filter_values.keys() <= _STATE_FILTERS


def read_selected(
    request: HttpRequest, task_ids: list[str], *columns: str
) -> tuple[list[tuple[Any, ...]], list[tuple[str, str]]]:
    """Returns each task's `columns`, and the IDs and formatted calls of the first few."""
    first_ids = task_ids[:SAMPLES_SHOWN]
    start = calls.payload_start(may_read=operator_of_request(request).may(Right.READ_PAYLOAD), among=first_ids)
    rows: list[tuple[Any, ...]] = []
    samples: list[tuple[str, str]] = []
    names = sorted({"task_id", "handler__handler", *columns})
    for *values, payload in bulk.columns_of(task_ids, *names, start):
        task = dict(zip(names, values, strict=True))
        rows.append(tuple(task[name] for name in columns))
        if task["task_id"] in first_ids:
            samples.append((task["task_id"], calls.call(task["handler__handler"], payload)))
    return rows, sorted(samples)


def signed_selection(request: HttpRequest, salt: str) -> list[Any] | None:
    """Returns the fields of the selection that was sent, or warns and returns None if its page has expired."""
    try:
        return list(signing.loads(request.POST.get("drawn", ""), salt=salt, max_age=FORM_SECONDS_MAX))
    except signing.SignatureExpired:
        messages.warning(request, _("The page had expired, so nothing was changed. Review the selection again."))
        return None
    except signing.BadSignature:
        raise PermissionDenied from None


def _has_stopped_workflow(request: HttpRequest, listing: KeysetChangeList) -> bool:
    return bool(listing.queryset.filter(stopped.in_namespaces(namespace_ids(request))).exists())


def _salt(request: HttpRequest) -> str:
    # A form that left out the delayed tasks must not be able to confirm them.
    return f"{SALT}.delayed" if includes_delayed(request) else SALT


def _queue_ids(request: HttpRequest) -> list[str]:
    return list(Queue.objects.filter(namespace_id__in=namespace_ids(request)).values_list("queue_id", flat=True))


def _without_risks(counts: Counter[tuple[Any, ...]]) -> tuple[Counter[tuple[Any, ...]], int, int]:
    """Merges the groups that differ only in `_RISK_COLUMNS`, and counts the tasks that are risky to replay.

    The two counts are of tasks with an open step, and of tasks that have run although they are not safe to retry.
    """
    groups: Counter[tuple[Any, ...]] = Counter()
    interrupted = unsafe = 0
    for (*group, steps, retry_mode, attempts), tasks in counts.items():
        groups[tuple(group)] += tasks
        if steps == Steps.OPEN:
            interrupted += tasks
        # Without completed steps, a replay repeats all of the work.
        elif attempts and retry_mode != RetryMode.SAFE and steps < Steps.RECORDED:
            unsafe += tasks
    return groups, interrupted, unsafe


def _named(groups: list[tuple[tuple[Any, ...], int]]) -> list[dict[str, Any]]:
    queue_ids = {queue_id for (queue_id, *_rest), _tasks in groups}
    queues = Queue.objects.select_related("namespace__application").in_bulk(queue_ids)
    handlers = Handler.objects.in_bulk({handler_id for (_queue_id, handler_id, *_rest), _tasks in groups})
    return [
        {
            "tasks": tasks,
            "queue": queues.get(queue_id),
            "handler": handlers.get(handler_id),
            "state": TaskState(state),
            "state_label": state_label(TaskState(state)),
            "error_code": error_code[0] if error_code else None,
        }
        for (queue_id, handler_id, state, *error_code), tasks in groups
    ]


def _count_other_children(task_ids: list[str]) -> int:
    """Counts the unselected, unfinished children, except those of flows, which are always canceled."""
    flows = Task.objects.filter(pk=OuterRef("parent_id"), handler__handler=FLOW_HANDLER)
    is_unfinished = Exists(Task.objects.filter(pk=OuterRef("child_id"), state__in=sorted(CANCELABLE)))
    children = Child.objects.filter(is_unfinished, ~Exists(flows), parent_id__in=task_ids)
    return children.exclude(child_id__in=task_ids).count()


def to_confirmation(request: HttpRequest, action: str, chosen: QuerySet[Task]) -> HttpResponse:
    address = reverse("admin:tasks_app_bulk", args=[action])
    if request.POST.get("select_across") == "1":
        return redirect(f"{address}?{request.GET.urlencode()}")
    task_ids = chosen.order_by("task_id").values_list("task_id", flat=True)
    return redirect(with_list_filters(f"{address}?task_id__in={','.join(task_ids)}", request.GET.urlencode()))


def selected_list(model_admin: OrbitModelAdmin, request: HttpRequest) -> KeysetChangeList:
    """Returns the task list with this page's filters and search.

    It also removes `LIST_FILTERS`, which only leads back to the list, from `request.GET`. Later code can therefore
    treat `request.GET` as the selection's filters.
    """
    filters = request.GET.copy()
    filters.pop(LIST_FILTERS, None)
    request.GET = filters  # type: ignore[assignment]
    return model_admin.change_list(request)


def list_query(request: HttpRequest) -> str:
    """Returns the query string of the list that led here."""
    query = QueryDict(request.META.get("QUERY_STRING"))
    return query.get(LIST_FILTERS, "") if "task_id__in" in query else query.urlencode()


def to_operation(request: HttpRequest, bulk_id: str) -> HttpResponse:
    return redirect(with_list_filters(reverse("admin:tasks_app_bulk_operation", args=[bulk_id]), list_query(request)))


def includes_delayed(request: HttpRequest) -> bool:
    return request.resolver_match is not None and request.resolver_match.kwargs["action"].lower() == WITH_DELAYED


def delayed_summary(request: HttpRequest, scheduled: QuerySet[Task], *, groups_max: int) -> dict[str, Any]:
    by_handler = scheduled.filter(IS_DELAYED).values_list("handler__handler")
    counted = by_handler.annotate(tasks=Count("*"), first=Min("available_at"), last=Max("available_at"))
    groups = [
        {"handler": handler, "tasks": tasks, "first": relative_time(first), "last": relative_time(last)}
        for handler, tasks, first, last in counted.order_by("-last")
    ]
    are_included = includes_delayed(request)
    other_page = reverse("admin:tasks_app_bulk", args=[WITHOUT_DELAYED if are_included else WITH_DELAYED])
    return {
        "are_included": are_included,
        "count": sum(group["tasks"] for group in groups),
        "groups": groups[:groups_max],
        "in_other_groups": sum(group["tasks"] for group in groups[groups_max:]),
        "other_choice": f"{other_page}?{request.META.get('QUERY_STRING', '')}",
    }
