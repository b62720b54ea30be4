"""Lists outbox entries and their tasks' states in the project's admin site, and resends refused entries."""

from collections.abc import Iterable
from typing import Any

from django.contrib import admin, messages
from django.contrib.admin.views.main import ChangeList
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse
from django.utils.html import format_html
from django.utils.translation import gettext, ngettext, pgettext_lazy
from django.utils.translation import gettext_lazy as _

from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.mounts import mounted_path
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.site.access import role_of
from orbit_sdk.contrib.django.site.task_states import TaskStatus, task_statuses
from orbit_sdk.errors import InvalidRequest, OrbitError
from orbit_sdk.states import TaskState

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
    "error_code": _("The code of the most recent error."),
    "error_message": _("The message of the most recent error."),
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


@admin.register(OutboxEntry)
class OutboxEntryAdmin(admin.ModelAdmin):  # type: ignore[type-arg]  # not generic at run time
    """Entries are read-only, because their key and content must stay as the project committed them."""

    list_display = ("task", "state", "task_state", "task_attempts", "error_code", "created_at", "key")
    list_filter = ("state",)
    show_facets = admin.ShowFacets.ALWAYS
    search_fields = ("key", "task_id")
    ordering = ("-id",)
    fields = readonly_fields = (
        *("task", "state", "task_state", "task_attempts", "error_code", "error_message"),
        *("failed_sends", "next_attempt_at", "created_at", "updated_at"),
        *("key", "task_id", "superseded_by", "priority", "destination", "request"),
    )
    actions = ("send_again",)
    change_form_template = "orbit_outbox/change_form.html"

    def get_queryset(self, request: HttpRequest) -> QuerySet[OutboxEntry]:
        """Read from the primary, because `send_again` writes to the database that an entry came from."""
        return super().get_queryset(request).using(outbox.database())

    def get_changelist_instance(self, request: HttpRequest) -> ChangeList:
        changelist = super().get_changelist_instance(request)
        self._annotate(request, changelist.result_list)
        return changelist

    def get_object(self, request: HttpRequest, object_id: str, from_field: str | None = None) -> OutboxEntry | None:
        entry: OutboxEntry | None = super().get_object(request, object_id, from_field)
        if entry is not None and self.has_view_permission(request, entry):
            self._annotate(request, [entry])
        return entry

    def _annotate(self, request: HttpRequest, entries: Iterable[OutboxEntry]) -> None:
        """Set `status` and `site_path` on the sent entries of a page, for the columns below."""
        if request.method != "GET":
            return
        sent = [entry for entry in entries if entry.task_id]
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

    def get_form(self, request: HttpRequest, obj: Any = None, change: bool = False, **kwargs: Any) -> Any:
        return super().get_form(request, obj, change, help_texts=HELP_TEXTS, **kwargs)

    @admin.display(description=_("task"))
    def task(self, entry: OutboxEntry) -> str:
        try:
            return outbox.decode_request(entry.request).handler
        except InvalidRequest:  # The relay refuses such an entry and stores the reason, which these pages must show.
            return self.get_empty_value_display()

    @admin.display(description=_("task state"))
    def task_state(self, entry: OutboxEntry) -> str:
        if not entry.task_id:
            return self.get_empty_value_display()
        status: TaskStatus | None = getattr(entry, "status", None)
        if status is None:
            label = gettext("Unavailable")
        elif status.state is None:
            return gettext("Not in Orbit")
        else:
            label = str(TASK_STATES[status.state])
        if site_path := getattr(entry, "site_path", None):
            return format_html('<a href="{}admin/tasks_app/task/{}/change/">{}</a>', site_path, entry.task_id, label)
        return label

    @admin.display(description=_("task attempts"))
    def task_attempts(self, entry: OutboxEntry) -> int | str:
        status: TaskStatus | None = getattr(entry, "status", None)
        return self.get_empty_value_display() if status is None or status.attempts is None else status.attempts

    @admin.display(description=_("failed sends"))
    def failed_sends(self, entry: OutboxEntry) -> int:
        return entry.attempts

    @admin.action(description=_("Resend selected refused entries"), permissions=["change"])
    def send_again(self, request: HttpRequest, entries: QuerySet[OutboxEntry]) -> None:
        resent_count = sum(outbox.retry(entry) for entry in entries)
        if resent_count:
            text = ngettext("%(count)s entry will be resent.", "%(count)s entries will be resent.", resent_count)
            self.message_user(request, text % {"count": resent_count}, messages.SUCCESS)
        else:
            self.message_user(request, gettext("Only refused entries can be resent."), messages.WARNING)

    def save_model(self, request: HttpRequest, obj: OutboxEntry, form: Any, change: bool) -> None:
        """Saves nothing. Submitting the form resends the entry in `response_change`."""

    def log_change(self, request: HttpRequest, obj: OutboxEntry, message: Any) -> Any:
        return super().log_change(request, obj, gettext("Queued for resending."))

    def response_change(self, request: HttpRequest, obj: OutboxEntry) -> HttpResponse:
        self.send_again(request, self.get_queryset(request).filter(pk=obj.pk))
        return self.response_post_save_change(request, obj)

    def has_add_permission(self, request: HttpRequest) -> bool:
        return False

    def has_delete_permission(self, request: HttpRequest, obj: OutboxEntry | None = None) -> bool:
        return False
