"""The admin pages and actions of credentials."""

import re
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from typing import Any, Final

from django import forms
from django.contrib import admin
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.utils.http import urlencode
from django.utils.translation import gettext_lazy as _
from unfold import widgets

from tasks_app.admin.base import CreateForm, CreatingAdmin
from tasks_app.admin.dashboard import getting_started
from tasks_app.admin.display import columns
from tasks_app.admin.forms import fields
from tasks_app.admin.forms.actions import ActionForm, AdminActions, FormData, Outcome, ReasonForm, StrOrPromise
from tasks_app.admin.forms.fields import Seconds
from tasks_app.admin.pages import NAMESPACE_ACTIONS
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.operators import rights
from tasks_app.domain.operators.rights import Operator, Right
from tasks_app.domain.tenants import projects
from tasks_app.domain.tenants.applications import queues_by_name
from tasks_app.domain.tenants.credentials import (
    TOKEN_MARK,
    TOKEN_PREFIX_LENGTH,
    Expiry,
    IssuedCredential,
    file_members,
    is_derived,
    scope_of,
)
from tasks_app.ids import new_id
from tasks_app.instants import from_datetime, process_now_us
from tasks_app.limits import CREDENTIAL_NAME_LENGTH_MAX
from tasks_app.models import Credential, Namespace, Queue
from tasks_app.states import Action

DAY_SECONDS = 24 * 3600
# The part of a token that is stored, and then either the rest of it or the ellipsis with which pages show it.
_TOKEN: Final = re.compile(rf"({TOKEN_MARK}[\w-]{{{TOKEN_PREFIX_LENGTH - len(TOKEN_MARK)}}})(…|[\w-]{{32,}})")

_connection_lookups: list[Callable[[str], list[str]]] = []

CLIENT: Final = "client"
CUSTOM: Final = "custom"

ACTION_DESCRIPTIONS: Final[dict[str, StrOrPromise]] = {
    Action.TASKS_SUBMIT: _("Submit tasks"),
    Action.TASKS_READ: _("Read tasks, with their payloads and results"),
    Action.TASKS_CANCEL: _("Cancel tasks"),
    Action.TASKS_RECONCILE: _("Resolve unknown outcomes"),
    Action.TASKS_REPLAY: _("Replay tasks, or run them now"),
    Action.TASKS_SIGNAL: _("Send signals to tasks"),
    Action.QUEUES_READ: _("Read queues"),
    Action.QUEUES_MANAGE: _("Create, pause and limit queues"),
    Action.PLANS_READ: _("Read plans"),
    Action.PLANS_MANAGE: _("Create and change plans"),
    Action.OPERATIONS_READ: _("Read operation intents"),
    Action.OPERATIONS_WRITE: _("Create and change operation intents"),
    Action.WORKERS_CONNECT: _("Connect as a worker"),
    Action.WORKERS_CONSUME: _("Run tasks as a worker"),
    Action.NODES_CONNECT: _("Connect as a storage node"),
}


def register_connection_lookup(lookup: Callable[[str], list[str]]) -> None:
    """Registers `lookup(credential_id)`, which names the programs that a revocation would disconnect."""
    _connection_lookups.append(lookup)


def _days(help_text: Any) -> fields.Integer:
    label = _("Expires after (days)")
    return fields.Integer(label=label, required=False, min_value=1, max_value=3650, help_text=help_text)


def preset_choices() -> list[tuple[str, str]]:
    presets = [(value, preset.name, preset.description) for value, preset in PRESETS.items()]
    return fields.described([*presets, (CUSTOM, _("Custom"), _("Choose individual permissions."))])


def action_choices() -> list[tuple[str, str]]:
    return [(action, f"{ACTION_DESCRIPTIONS[action]} ({action})") for action in Action.values]


class CredentialForm(ActionForm):
    advanced = ("queues", "expires_in_days")
    # The domain's errors about `queue_scope` appear at the field `queues`.
    domain_fields = {"queue_scope": "queues"}  # noqa: RUF012

    name = fields.Text(
        label=_("Name"),
        required=False,
        max_length=CREDENTIAL_NAME_LENGTH_MAX,
        help_text=_("The program that will use it, such as “shop web server”."),
    )
    preset = fields.Radios(label=_("Access"), required=False, choices=preset_choices, initial=CLIENT)
    actions = fields.Checkboxes(label=_("Permissions"), required=False, choices=action_choices)
    queues = fields.Checkboxes(required=False)  # `prepare` replaces it
    expires_in_days = _days(_("Leave empty for a credential that is valid until you revoke it."))

    def prepare(self) -> None:
        # The form's `key` becomes the ID, so a form sent twice creates one credential.
        self.initial["key"] = new_id(database_now_us())
        if self.target is not None:
            self.fields["queues"] = fields.queues_of(self.target.namespace_id)

    def clean(self) -> None:
        preset = PRESETS.get(self.cleaned_data.get("preset", ""))
        if preset is not None:
            self.cleaned_data["actions"] = list(preset.actions)
        elif self.cleaned_data.get("actions") == []:
            self.add_error("actions", _("Select at least one permission."))


class AddCredentialForm(CreateForm, CredentialForm):
    field_order = ("namespace",)

    namespace = fields.Select()
    queues = forms.CharField(  # type: ignore[assignment]
        label=_("Queues"),
        required=False,
        widget=widgets.UnfoldAdminTextareaWidget(attrs={"rows": 2}),
        help_text=_("One queue name per line. Leave empty to include all current and future queues of the namespace."),
    )

    def prepare(self) -> None:
        super().prepare()
        self.fields["namespace"] = fields.namespace(self.request)

    def clean_queues(self) -> list[str]:
        names = [line.strip() for line in self.cleaned_data["queues"].splitlines() if line.strip()]
        if not names or "namespace" not in self.cleaned_data:
            return []
        queue_ids = queues_by_name(self.cleaned_data["namespace"].pk)
        for name in names:
            if name not in queue_ids:
                raise forms.ValidationError(_("The namespace has no queue named “%(name)s”.") % {"name": name})
        return sorted({queue_ids[name] for name in names})


class RevokeForm(ReasonForm):
    def prepare(self) -> None:
        super().prepare()
        if projects.is_in_use_by_project(self.target):
            self.caution = _(
                "A Django project derives this token from its SECRET_KEY, and cannot use another one. When the token "
                "stops working, its workers exit and this site goes offline. To replace the token, deploy a new "
                "SECRET_KEY instead."
            )


class RotateForm(ActionForm):
    overlap_seconds = Seconds(
        label=_("Overlap (seconds)"),
        min_value=0,
        max_value=90 * DAY_SECONDS,
        initial=DAY_SECONDS,
        help_text=_("How long the old token keeps working. 86400 seconds is one day."),
    )
    expires_in_days = _days(_("Leave empty to keep the expiry date of the old credential."))


def _shown_once(message: StrOrPromise, name: str, issued: IssuedCredential) -> Outcome:
    """Returns the outcome that shows a new token and its credentials file. Neither can be shown again."""
    namespace, queue_ids_by_name = scope_of(issued.credential_id)
    credentials_file = file_members(namespace, queue_ids_by_name, issued)
    return Outcome(message % {"name": name}, secret=issued.token, document=credentials_file)


def _seen(credential: Credential) -> str:
    if credential.revoked_at:
        state = "revoked"
    elif credential.rotated_to:
        state = "rotated"
    else:
        state = "valid"
    return f"{credential.token_prefix} · {state}"


ACTIONS = AdminActions(right=Right.MANAGE_CREDENTIALS, seen=_seen)
CREATE_ACTIONS = AdminActions(right=Right.MANAGE_CREDENTIALS)
_CREATE_EFFECT = _("A credential is an API token for one namespace. Give each program its own.")


@NAMESPACE_ACTIONS.add(
    "issue-credential", _("Create credential"), _CREATE_EFFECT, right=Right.MANAGE_CREDENTIALS, form=CredentialForm
)
def _create_in(operator: Operator, namespace: Namespace, data: FormData) -> Outcome:
    days = data["expires_in_days"]
    issued = rights.issue(
        operator,
        namespace,
        key=data["key"],
        name=data["name"],
        actions=data["actions"],
        queue_ids=data["queues"] or None,  # None stands for all queues, including future ones.
        expires_in_seconds=None if days is None else days * DAY_SECONDS,
    )
    return _shown_once(_("The credential “%(name)s” was created."), data["name"] or issued.credential_id, issued)


@CREATE_ACTIONS.add("add", _("Create credential"), _CREATE_EFFECT, form=AddCredentialForm)
def _create(operator: Operator, _target: None, data: FormData) -> Outcome:
    outcome = _create_in(operator, data["namespace"], data)
    return replace(outcome, address=getting_started.next_page(operator, Credential, data["key"]))


@ACTIONS.add(
    "rotate",
    _("Rotate"),
    _("Creates a new token with the same permissions. The old token expires after the overlap."),
    form=RotateForm,
    applies_to=lambda old: old.revoked_at is None and old.rotated_to is None and not is_derived(old),
)
def _rotate(operator: Operator, credential: Credential, data: FormData) -> Outcome:
    expiry = Expiry.KEPT if data["expires_in_days"] is None else data["expires_in_days"] * DAY_SECONDS
    issued = rights.rotate(operator, credential, overlap_seconds=data["overlap_seconds"], expires_in_seconds=expiry)
    return _shown_once(_("The credential “%(name)s” has a new token."), credential.name or str(credential), issued)


@ACTIONS.add(
    "revoke",
    _("Revoke"),
    _("The token stops working immediately, and its workers are disconnected. This cannot be undone."),
    form=RevokeForm,
    applies_to=lambda credential: credential.revoked_at is None,
    is_dangerous=True,
)
def _revoke(operator: Operator, credential: Credential, data: FormData) -> Outcome:
    rights.revoke(operator, credential, reason=data["reason"])
    return Outcome(_("The credential was revoked."))


def _status_of(credential: Credential) -> tuple[str, StrOrPromise]:
    if credential.revoked_at is not None:
        return "danger", _("Revoked")
    if credential.expires_at is not None and from_datetime(credential.expires_at) <= process_now_us():
        return "neutral", _("Expired")
    if credential.rotated_to is not None:
        return "warning", _("Rotated, still valid")
    return "success", _("Active")


@admin.register(Credential)
class CredentialAdmin(CreatingAdmin):
    list_display = ("label", "namespace", "access", "status", "last_used", "expires")
    search_fields = ("=credential_id", "^token_prefix", "=name")
    search_help_text = _("Exact name or ID, or the start of a token")
    hidden_fields = ("token_digest",)
    panel_template = "orbit/credential.html"
    object_actions = ACTIONS
    create_actions = CREATE_ACTIONS

    last_used = columns.time_column("last_used_at", _("Last used"))
    expires = columns.time_column("expires_at", _("Expires"))

    def changelist_view(self, request: HttpRequest, extra_context: dict[str, Any] | None = None) -> HttpResponse:
        """Redirects a search for a token to one for its start, which also keeps the secret off the page."""
        if token := _TOKEN.search(request.GET.get("q", "")):
            return redirect(f"{self.address('changelist')}?{urlencode({'q': token[1]})}")
        return super().changelist_view(request, extra_context)

    @admin.display(description=_("Credential"))
    def label(self, credential: Credential) -> str:
        return str(credential)

    @admin.display(description=_("Access"))
    def access(self, credential: Credential) -> StrOrPromise:
        return preset_name(credential.actions.split())

    @admin.display(description=_("Status"))
    def status(self, credential: Credential) -> str:
        return columns.badge(*_status_of(credential))

    def panel(self, target: Credential, operator: Operator) -> dict[str, Any]:
        scope = Queue.objects.filter(credentialqueue__credential_id=target.credential_id).order_by("name")
        return {
            "status": self.status(target),
            "access": self.access(target),
            "is_derived": is_derived(target),
            "scope": None if target.all_queues else list(scope),
            "allowed": [(action, ACTION_DESCRIPTIONS.get(action, "")) for action in target.actions.split()],
            "connected": [name for lookup in _connection_lookups for name in lookup(target.credential_id)],
        }


@dataclass(frozen=True, slots=True)
class Preset:
    name: StrOrPromise
    description: StrOrPromise
    actions: tuple[str, ...]


_CLIENT_ACTIONS: Final = (
    Action.TASKS_SUBMIT,
    Action.TASKS_READ,
    Action.TASKS_CANCEL,
    Action.TASKS_SIGNAL,
    Action.QUEUES_READ,
)
# A task can do what a client does, and a worker stores the schedules that its code declares.
_WORKER_ACTIONS: Final = (
    *_CLIENT_ACTIONS,
    Action.WORKERS_CONNECT,
    Action.WORKERS_CONSUME,
    Action.PLANS_READ,
    Action.PLANS_MANAGE,
)
PRESETS: Final = {
    CLIENT: Preset(_("Client"), _("Submits, reads, cancels and signals tasks."), _CLIENT_ACTIONS),
    "worker": Preset(_("Worker"), _("Everything a client can do. Also runs tasks and manages plans."), _WORKER_ACTIONS),
    "full": Preset(
        _("Full access"),
        _("Everything a worker can do. Also manages queues, and replays and resolves tasks."),
        projects.ACTIONS,
    ),
    "read-only": Preset(
        _("Read-only"),
        _("Reads tasks, queues and plans, including payloads and results."),
        (Action.TASKS_READ, Action.QUEUES_READ, Action.PLANS_READ),
    ),
}


def preset_name(actions: Collection[str]) -> StrOrPromise:
    return next((preset.name for preset in PRESETS.values() if set(preset.actions) == set(actions)), _("Custom"))
