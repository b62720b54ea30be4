"""Lists outbox entries in the project's admin site, with an action that resends refused ones."""

from typing import Any

from django.contrib import admin, messages
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse
from django.utils.translation import gettext, ngettext
from django.utils.translation import gettext_lazy as _

from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.errors import InvalidRequest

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
    "attempts": _("The number of attempts to send this entry that had no final result."),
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


@admin.register(OutboxEntry)
class OutboxEntryAdmin(admin.ModelAdmin):  # type: ignore[type-arg]  # not generic at run time
    """Entries are read-only, because their key and content must stay as the project committed them."""

    list_display = ("task", "state", "attempts", "error_code", "created_at", "key")
    list_filter = ("state",)
    show_facets = admin.ShowFacets.ALWAYS
    search_fields = ("key", "task_id")
    ordering = ("-id",)
    fields = readonly_fields = (
        *("task", "state", "error_code", "error_message", "attempts", "next_attempt_at", "created_at", "updated_at"),
        *("key", "task_id", "superseded_by", "priority", "destination", "request"),
    )
    actions = ("send_again",)
    change_form_template = "orbit_outbox/change_form.html"

    def get_queryset(self, request: HttpRequest) -> QuerySet[OutboxEntry]:
        """Read from the primary, because `send_again` writes to the database that an entry came from."""
        return super().get_queryset(request).using(outbox.database())

    def get_form(self, request: HttpRequest, obj: Any = None, change: bool = False, **kwargs: Any) -> Any:
        return super().get_form(request, obj, change, help_texts=HELP_TEXTS, **kwargs)

    @admin.display(description=_("task"))
    def task(self, entry: OutboxEntry) -> str:
        try:
            return outbox.decode_request(entry.request).handler
        except InvalidRequest:  # The relay refuses such an entry and stores the reason, which these pages must show.
            return self.get_empty_value_display()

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
