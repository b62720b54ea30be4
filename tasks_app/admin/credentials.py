"""Admin pages of credentials: issue, rotate, revoke, and what each may do."""

from collections.abc import Callable
from typing import Any

from django.contrib import admin
from django.utils.translation import gettext_lazy as _

from tasks_app.admin import fields
from tasks_app.admin.actions import ActionForm, AdminActions, FormData, Outcome, Words
from tasks_app.admin.base import OrbitModelAdmin
from tasks_app.admin.pages import NAMESPACE_ACTIONS
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.operators import rights
from tasks_app.domain.operators.rights import Operator, Right
from tasks_app.domain.tenants.credentials import Expiry, IssuedCredential, file_members, scope_of
from tasks_app.ids import new_id
from tasks_app.limits import CREDENTIAL_NAME_LENGTH_MAX
from tasks_app.models import Credential, Namespace, Queue
from tasks_app.states import Action

DAY_SECONDS = 24 * 3600
USERS_SHOWN_MAX = 20

# Apps above this one know who is connected with a credential.
_users: list[Callable[[str], list[str]]] = []


def know_users_by(look_up: Callable[[str], list[str]]) -> None:
    """Registers `look_up(credential_id) -> names` of what a revocation would cut off."""
    _users.append(look_up)


def _days(help_text: Any) -> fields.Integer:
    label = _("Valid for so many days")
    return fields.Integer(label=label, required=False, min_value=1, max_value=3650, help_text=help_text)


class IssueForm(ActionForm):
    name = fields.Text(
        label=_("Name"),
        required=False,
        max_length=CREDENTIAL_NAME_LENGTH_MAX,
        help_text=_("Who will use it, such as “shop, production”. For people only."),
    )
    actions = fields.Checkboxes(label=_("Actions"), choices=[(action, action) for action in Action.values])
    queues = fields.Checkboxes()
    expires_in_days = _days(_("Empty: until it is revoked."))

    def prepare(self) -> None:
        self.initial["key"] = new_id(database_now_us())  # becomes the credential's id
        self.fields["queues"] = fields.queues_of(self.target.namespace_id)


class RotateForm(ActionForm):
    overlap_seconds = fields.Integer(
        label=_("Overlap in seconds"),
        min_value=0,
        max_value=90 * DAY_SECONDS,
        initial=DAY_SECONDS,
        help_text=_("So long the old token stays valid beside the new one."),
    )
    expires_in_days = _days(_("Empty: until the old one would have ended."))


def _shown_once(message: Words, issued: IssuedCredential) -> Outcome:
    file = file_members(*scope_of(issued.credential_id), issued)
    return Outcome(message % {"id": issued.credential_id}, issued.token, file)


def _seen(credential: Credential) -> str:
    state = "revoked" if credential.revoked_at else "rotated" if credential.rotated_to else "valid"
    return f"{credential.token_prefix} · {state}"


ACTIONS = AdminActions(right=Right.MANAGE_CREDENTIALS, seen=_seen)


@NAMESPACE_ACTIONS.add(
    "issue-credential",
    _("Issue a credential"),
    _("Whoever holds the token may do what is chosen here, in this namespace alone."),
    right=Right.MANAGE_CREDENTIALS,
    form=IssueForm,
)
def _issue(operator: Operator, namespace: Namespace, data: FormData) -> Outcome:
    days = data["expires_in_days"]
    issued = rights.issue(
        operator,
        namespace,
        key=data["key"],
        name=data["name"],
        actions=data["actions"],
        queue_ids=data["queues"] or None,
        expires_in_seconds=None if days is None else days * DAY_SECONDS,
    )
    return _shown_once(_("Credential %(id)s was issued."), issued)


@ACTIONS.add(
    "rotate",
    _("Rotate"),
    _("A new token with the same rights is issued. The old one ends after the overlap."),
    form=RotateForm,
    fits=lambda credential: credential.revoked_at is None and credential.rotated_to is None,
)
def _rotate(operator: Operator, credential: Credential, data: FormData) -> Outcome:
    expiry = Expiry.KEPT if data["expires_in_days"] is None else data["expires_in_days"] * DAY_SECONDS
    issued = rights.rotate(operator, credential, overlap_seconds=data["overlap_seconds"], expires_in_seconds=expiry)
    return _shown_once(_("Credential %(id)s takes its place."), issued)


@ACTIONS.add(
    "revoke",
    _("Revoke"),
    _("The token stops working at once, for clients and workers alike. This cannot be undone."),
    fits=lambda credential: credential.revoked_at is None,
    is_dangerous=True,
)
def _revoke(operator: Operator, credential: Credential, data: FormData) -> Outcome:
    rights.revoke(operator, credential, reason=data["reason"])
    return Outcome(_("Revoked. Nobody gets in with it any more."))


@admin.register(Credential)
class CredentialAdmin(OrbitModelAdmin):
    list_display = ("name", "token_prefix", "namespace", "expires_at", "revoked_at", "last_used_at", "created_at")
    search_fields = ("=credential_id", "^token_prefix", "=name")
    hidden_fields = ("token_digest",)
    panel_template = "orbit/credential.html"
    object_actions = ACTIONS

    def panel(self, target: Credential, operator: Operator) -> dict[str, Any]:
        scope = Queue.objects.filter(credentialqueue__credential_id=target.credential_id).order_by("name")
        connected = [name for look_up in _users for name in look_up(target.credential_id)]
        return {
            "scope": None if target.all_queues else list(scope),
            "allowed": target.actions.split(),
            "connected": connected[:USERS_SHOWN_MAX],
            "more_connected": max(0, len(connected) - USERS_SHOWN_MAX),
        }
