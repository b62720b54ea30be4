"""Lists outbox entries and their tasks' states in the project's admin site, and resends refused entries.

An entry's own `state` only says whether it was sent, so `_annotate` asks Orbit about the tasks of the current page.

A large outbox would be slow to list, so the list covers only a *scope*: a range of entries, one state, or exact
matches.
"""

from collections.abc import Iterable, Iterator
from typing import Any

from django.contrib import admin, messages
from django.contrib.admin.views.main import ChangeList
from django.db.models import Count, Q, QuerySet
from django.http import HttpRequest, HttpResponse
from django.urls import reverse
from django.utils.html import format_html
from django.utils.translation import gettext, ngettext, pgettext, pgettext_lazy
from django.utils.translation import gettext_lazy as _

from orbit_sdk.contract.celery_calls import MESSAGE_MARK, SHOWN_MARK, hides_arguments
from orbit_sdk.contrib.django.models import OutboxEntry, OutboxState
from orbit_sdk.contrib.django.server.links import mounted_path, mounts
from orbit_sdk.contrib.django.site import outbox_list
from orbit_sdk.encoding.jsoncodec import encode_text
from orbit_sdk.encoding.names import is_id
from orbit_sdk.errors import InvalidRequest, OrbitError
from orbit_sdk.states import TaskState
lazy from orbit_sdk.contract.outbox.erasures import is_sensitive
lazy from orbit_sdk.contrib.django.outbox import entries as outbox
lazy from orbit_sdk.contrib.django.site.access import role_of
lazy from orbit_sdk.contrib.django.site.task_states import TaskStatus, task_statuses

# Translate the model's labels. Migrations run with translations disabled, so they do not detect a change.
OutboxEntry._meta.verbose_name = _("outbox entry")
OutboxEntry._meta.verbose_name_plural = _("outbox entries")
for field in OutboxEntry._meta.fields[1:]:  # except `id`, which has no labels
    field.verbose_name = _(str(field.verbose_name))
    if field.choices:
        field.choices = [(value, _(str(label))) for value, label in field.choices]

# These replace the model's help texts, which cannot change without a migration in every project.
HELP_TEXTS = {
    "state": _("Pending entries are waiting to be sent. Refused entries are sent again only if you resend them."),
    "send_error": _("The most recent error in sending this entry. The task's own errors are in Orbit."),
    "failed_sends": _("The number of attempts to send this entry that had no final result."),
    "next_attempt_at": _("The earliest time at which the entry is sent."),
    "created_at": _("When the task was enqueued."),
    "updated_at": _("When the state or the number of attempts last changed."),
    "key": _("The task's idempotency key."),
    "task_id": _("Set when Orbit accepts the task."),
    "superseded_by": _("The result ID of the newer call that replaced this one before it was sent."),
    "priority": _("Entries with a higher priority are sent first."),
    "destination": _("The backend's alias in the TASKS setting. Empty for the main backend."),
    "request": _("The task submission, as JSON."),
}
SEND_ERROR_FIELDS = ("send_error", "error_message")
TASK_STATES = {
    TaskState.SCHEDULED: pgettext_lazy("Orbit task", "Scheduled"),
    TaskState.READY: pgettext_lazy("Orbit task", "Ready"),
    TaskState.RESERVED: pgettext_lazy("Orbit task", "Reserved"),
    TaskState.RUNNING: pgettext_lazy("Orbit task", "Running"),
    TaskState.SUCCEEDED: pgettext_lazy("Orbit task", "Succeeded"),
    TaskState.FAILED: pgettext_lazy("Orbit task", "Failed"),
    TaskState.CANCELED: pgettext_lazy("Orbit task", "Canceled"),
    TaskState.EXPIRED: pgettext_lazy("Orbit task", "Expired"),
    TaskState.UNKNOWN: pgettext_lazy("Orbit task", "Unknown"),
}


def _hides_arguments(request: str) -> bool:
    """Whether the request is a Celery message whose arguments must not be shown."""
    try:
        return MESSAGE_MARK in request and hides_arguments(encode_text(outbox.decode_request(request).payload))
    except InvalidRequest:  # A damaged message cannot be checked, so its arguments count as hidden.
        return True


def _sharing_label(calls: int, may_be_more: bool) -> str:
    if calls == 1:
        return gettext("May be shared") if may_be_more else ""
    count = f"{calls}+" if may_be_more else calls
    return ngettext("Shared by %(count)s call", "Shared by %(count)s calls", calls) % {"count": count}


@admin.register(OutboxEntry)
class OutboxEntryAdmin(admin.ModelAdmin):  # type: ignore[type-arg]  # not generic at run time
    """Shows the entries read-only, because their key and content must stay as the project committed them."""

    list_display = ("task", "state", "task_state", "task_attempts", "send_error", "created_at", "key")
    list_filter = (("state", outbox_list.StateFilter),)
    show_full_result_count = False
    show_facets = admin.ShowFacets.ALWAYS
    search_fields = ("key", "task_id")
    search_help_text = _("Search by result ID, task ID or key.")
    ordering = ("-id",)
    fields = readonly_fields = (
        *("task", "state", "task_state", "task_attempts", *SEND_ERROR_FIELDS),
        *("failed_sends", "next_attempt_at", "created_at", "updated_at", "canceled_at"),
        *("key", "result_id", "task_id", "superseded_by", "priority", "destination", "request"),
    )
    actions = ("send_again",)
    change_form_template = "orbit_outbox/change_form.html"
    change_list_template = "orbit_outbox/change_list.html"

    def get_queryset(self, request: HttpRequest) -> QuerySet[OutboxEntry]:
        # Read from the primary, because `send_again` writes to the database that an entry came from.
        entries: QuerySet[OutboxEntry] = super().get_queryset(request).using(outbox.database())
        # A lookup such as `?request__contains=` would reveal secret arguments piece by piece, so such entries are
        # hidden.
        if any(name.partition("__")[0] == "request" for name in request.GET):
            # A Celery message may have hidden arguments, unless its text has the mark which says that it has none.
            may_hide = Q(request__contains=MESSAGE_MARK) & ~Q(request__contains=SHOWN_MARK)
            return entries.exclude(Q(request__contains='"sensitive":true') | may_hide)
        return entries

    def get_search_results(
        self, request: HttpRequest, queryset: QuerySet[OutboxEntry], search_term: str
    ) -> tuple[QuerySet[OutboxEntry], bool]:
        matches, may_have_duplicates = super().get_search_results(request, queryset, search_term)
        reference = outbox_list.id_spelling(search_term)
        if is_id(reference):
            matches |= queryset & outbox.with_reference(reference) | queryset.filter(task_id=reference)
        return matches, may_have_duplicates

    def changelist_view(self, request: HttpRequest, extra_context: dict[str, Any] | None = None) -> HttpResponse:
        # `role_of` is None for a user who may not open Orbit's admin sites.
        sites = {mount.alias: mount.path for mount in mounts()} if role_of(request) else {}
        return super().changelist_view(request, {"orbit_sites": sites, **(extra_context or {})})

    def get_changelist(self, request: HttpRequest, **kwargs: Any) -> type[ChangeList]:
        return outbox_list.OutboxChangeList

    def get_changelist_instance(self, request: HttpRequest) -> ChangeList:
        changelist = super().get_changelist_instance(request)
        self._annotate(request, changelist.result_list, getattr(changelist, "scope", None))
        return changelist

    def get_object(self, request: HttpRequest, object_id: str, from_field: str | None = None) -> OutboxEntry | None:
        entry: OutboxEntry | None = super().get_object(request, object_id, from_field)
        if entry is not None and self.has_view_permission(request, entry):
            self._annotate(request, [entry], None)
        return entry

    def _annotate(self, request: HttpRequest, entries: Iterable[OutboxEntry], scope: outbox_list.Scope | None) -> None:
        """Give the sent entries the attributes that the columns read: `status`, `site_path` and the counts of calls."""
        if request.method != "GET":
            return
        sent = [entry for entry in entries if entry.task_id]
        self._count_unique_calls(request, [entry for entry in sent if outbox_list.is_unique_call(entry)], scope)
        for destination in {entry.destination for entry in sent}:
            group = [entry for entry in sent if entry.destination == destination]
            statuses = {}
            try:
                for status in task_statuses(destination, group):
                    statuses[status.task_id] = status
            except OrbitError as error:
                text = gettext("Some task states cannot be read from Orbit: %(error)s")
                self.message_user(request, text % {"error": error}, messages.WARNING)
            site_path = mounted_path(destination or None) if role_of(request) else None
            for entry in group:
                vars(entry).update(status=statuses.get(entry.task_id), site_path=site_path)

    def _count_unique_calls(
        self, request: HttpRequest, entries: list[OutboxEntry], scope: outbox_list.Scope | None
    ) -> None:
        """Note in each entry how many calls share its `unique` task.

        `task_id` has no index, so only a part of a large outbox is counted, which `may_have_more_calls` then says.
        """
        if not entries:
            return
        nearby = outbox_list.range_for_shared_calls(entries, scope)
        sharing = self.get_queryset(request).filter(nearby, task_id__in={entry.task_id for entry in entries}).order_by()
        calls = dict(sharing.values("task_id").annotate(calls=Count("pk")).values_list("task_id", "calls"))
        # An empty `nearby` selects the whole outbox. If the list shows one state, `nearby` selects that whole state,
        # which is enough because every entry with a task is SENT.
        covers_whole_state = scope is not None and scope.kind is outbox_list.Kind.STATE
        is_complete = not nearby or covers_whole_state
        for entry in entries:
            vars(entry).update(calls=calls.get(entry.task_id, 1), may_have_more_calls=not is_complete)

    def get_fields(self, request: HttpRequest, obj: OutboxEntry | None = None) -> list[Any]:
        """Leave out a secret request, and empty error fields, which suggest that a failed task had no error."""
        hidden: list[str] = []
        if obj is not None and not obj.error_code and not obj.error_message:
            hidden += SEND_ERROR_FIELDS
        if obj is not None and (is_sensitive(obj.request) or _hides_arguments(obj.request)):
            hidden.append("request")
        return [name for name in super().get_fields(request, obj) if name not in hidden]

    def get_form(self, request: HttpRequest, obj: Any = None, change: bool = False, **kwargs: Any) -> Any:
        return super().get_form(request, obj, change, help_texts=HELP_TEXTS, **kwargs)

    @admin.display(description=_("task"))
    def task(self, entry: OutboxEntry) -> str:
        try:
            return outbox.decode_request(entry.request).handler
        except InvalidRequest:  # The page must still show why the relay refused it.
            return self.get_empty_value_display()

    @admin.display(description=_("task state"))
    def task_state(self, entry: OutboxEntry) -> str:
        if not entry.task_id:
            return self.get_empty_value_display()
        status: TaskStatus | None = getattr(entry, "status", None)
        if status is None:
            text = self._task_link(entry, entry.task_id, gettext("Unavailable"))
        elif status.state is None:
            text = gettext("Not in Orbit")
        else:
            text = self._task_link(entry, entry.task_id, str(TASK_STATES[status.state]))
        for note in self._task_notes(entry, status):
            text = format_html('{}<br><small class="nowrap">{}</small>', text, note)
        return text

    def _task_notes(self, entry: OutboxEntry, status: TaskStatus | None) -> Iterator[str]:
        if status and status.replayed_as:
            yield self._task_link(entry, status.replayed_as, pgettext("Orbit task", "Replayed"))
        # The call had the unique key of a replay or a scheduled run, and was given that task.
        if status and status.created_by_orbit:
            yield gettext("Joined an existing task")
        label = _sharing_label(getattr(entry, "calls", 1), getattr(entry, "may_have_more_calls", False))
        if label:
            changelist = reverse("admin:orbit_outbox_outboxentry_changelist", current_app=self.admin_site.name)
            yield format_html('<a href="{}?q={}">{}</a>', changelist, entry.task_id, label)

    def _task_link(self, entry: OutboxEntry, task_id: str, label: str) -> str:
        site_path = getattr(entry, "site_path", None)
        if site_path:
            return format_html('<a href="{}admin/tasks_app/task/{}/change/">{}</a>', site_path, task_id, label)
        return label

    @admin.display(description=_("result ID"))
    def result_id(self, entry: OutboxEntry) -> str:
        return outbox.reference_of(entry.key)

    @admin.display(description=_("send error"), ordering="error_code")
    def send_error(self, entry: OutboxEntry) -> str:
        return entry.error_code or self.get_empty_value_display()

    @admin.display(description=_("task attempts"))
    def task_attempts(self, entry: OutboxEntry) -> int | str:
        status: TaskStatus | None = getattr(entry, "status", None)
        return self.get_empty_value_display() if status is None or status.attempts is None else status.attempts

    @admin.display(description=_("failed sends"))
    def failed_sends(self, entry: OutboxEntry) -> int:
        return entry.attempts

    @admin.action(description=_("Resend selected refused entries"), permissions=["change"])
    def send_again(self, request: HttpRequest, entries: QuerySet[OutboxEntry]) -> None:
        refused = entries.filter(state=OutboxState.REFUSED).only("destination")
        has_outdated = outbox.outdated(outbox.resendable(entries)).exists()
        resent_count = sum(outbox.retry(entry) for entry in refused)
        if resent_count:
            text = ngettext("%(count)s entry will be resent.", "%(count)s entries will be resent.", resent_count)
            self.message_user(request, text % {"count": resent_count}, messages.SUCCESS)
        if has_outdated:
            text = gettext("A debounced entry is not resent after a later call with its key has been sent.")
            self.message_user(request, text, messages.WARNING)
        elif not resent_count:
            self.message_user(request, gettext("Only refused entries can be resent."), messages.WARNING)

    def save_model(self, request: HttpRequest, obj: OutboxEntry, form: Any, change: bool) -> None:
        """Saves nothing. Submitting the form resends the entry in `response_change`."""

    def log_change(self, request: HttpRequest, obj: OutboxEntry, message: Any) -> Any:
        """Record the resend in the entry's history, where Django would say that no fields have changed."""
        return super().log_change(request, obj, gettext("Queued for resending."))

    def response_change(self, request: HttpRequest, obj: OutboxEntry) -> HttpResponse:
        self.send_again(request, self.get_queryset(request).filter(pk=obj.pk))
        return self.response_post_save_change(request, obj)

    def has_add_permission(self, request: HttpRequest) -> bool:
        return False

    def has_delete_permission(self, request: HttpRequest, obj: OutboxEntry | None = None) -> bool:
        return False
