"""Defines the actions of the admin site, and their forms.

If somebody else saves while a form is open, the operator's edits are merged with their changes. A submitted value whose
digest is not in `shown` is the operator's edit. A stored value whose digest is not there is the other person's change.
Of the three forms, `stale` is the one that was submitted, `current` has the stored values, and `merged` has those with
the operator's edits on top.
"""

import hashlib
import uuid
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import Any, ClassVar, Final
from urllib.parse import urlencode

import structlog
from django import forms
from django.http import HttpRequest
from django.utils.functional import Promise
from django.utils.html import format_html
from django.utils.translation import gettext, gettext_lazy
from django.utils.translation import gettext as _

from tasks_app.admin.access import ProjectUser, application_ids
from tasks_app.admin.display import error_messages
from tasks_app.admin.display.columns import clipped
from tasks_app.admin.forms import fields
from tasks_app.domain.operators.rights import Operator
from tasks_app.errors import OrbitError

StrOrPromise = str | Promise
FormData = dict[str, Any]
LIST_FILTERS: Final = "_changelist_filters"  # Django's parameter for the query string of the list that a page came from
STALE: Final = gettext_lazy("The action was not performed, because the object changed while the form was open.")


def with_list_filters(address: str, query: str) -> str:
    separator = "&" if "?" in address else "?"
    return f"{address}{separator}{urlencode({LIST_FILTERS: query})}" if query else address


def operator_of_request(request: HttpRequest) -> Operator:
    request_id = structlog.contextvars.get_contextvars().get("request_id")
    user: Any = request.user
    if isinstance(user, ProjectUser):
        return replace(user.operator, request_id=request_id)
    rights = frozenset(user.get_all_permissions())
    return Operator(user.get_username(), rights, request_id, application_ids(request))


class ActionForm(forms.Form):
    """`target` is the object to act on, or None if the action creates one.

    `domain_fields` maps the fields of domain errors to those of the form. Each group in `side_by_side` shares a row,
    and the `advanced` fields start collapsed. If `prepare` sets `self.caution`, the page shows that text as a warning.
    """

    prefilled: ClassVar[tuple[str, ...]] = ()  # fields whose initial value is the target's
    domain_fields: ClassVar[Mapping[str, str]] = {}
    side_by_side: ClassVar[tuple[tuple[str, ...], ...]] = ()
    # Like those in `side_by_side`, these groups are kept whole when concurrent edits are merged.
    edited_together: ClassVar[tuple[tuple[str, ...], ...]] = ()
    advanced: ClassVar[tuple[str, ...]] = ()
    submit_label: ClassVar[StrOrPromise | None] = None

    seen = forms.CharField(widget=forms.HiddenInput, required=False)
    shown = forms.CharField(widget=forms.HiddenInput, required=False)
    sent = forms.CharField(widget=forms.HiddenInput, required=False)  # only for `reuseKey` in admin.js
    key = forms.RegexField(r"\A[!-~]+\Z", widget=forms.HiddenInput, max_length=64)  # stored in ASCII columns

    def __init__(self, *args: Any, target: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.target = target
        current = {name: getattr(target, name) for name in self.prefilled}
        self.initial = {"key": str(uuid.uuid4()), **current, **self.initial}
        self.prepare()

    def prepare(self) -> None:
        """Lets a subclass adapt fields and initial values to `self.target`."""

    def rows(self) -> list[list[forms.BoundField]]:
        return self._in_rows([bound for bound in self.visible_fields() if bound.name not in self.advanced])

    def advanced_rows(self) -> list[list[forms.BoundField]]:
        return self._in_rows([bound for bound in self.visible_fields() if bound.name in self.advanced])

    def has_advanced_errors(self) -> bool:
        return any(name in self.errors for name in self.advanced)

    def _in_rows(self, bound_fields: list[forms.BoundField]) -> list[list[forms.BoundField]]:
        row_of = {name: group[0] for group in self.side_by_side for name in group}
        rows: dict[str, list[forms.BoundField]] = {}
        for bound in bound_fields:
            rows.setdefault(row_of.get(bound.name, bound.name), []).append(bound)
        return list(rows.values())

    def add_domain_error(self, error: OrbitError) -> None:
        # A combined error has its single errors in `parts`. The first detail of each names its field.
        for part in error.parts or [error]:
            named = str(part.details[0].get("field", "")) if part.details else ""
            name = self.domain_fields.get(named, named)
            is_visible = name in self.fields and not self[name].is_hidden
            self.add_error(name if is_visible else None, error_messages.explain(part))


class ReasonForm(ActionForm):
    reason = fields.reason(rows=3)


@dataclass(frozen=True)
class Outcome:
    """What the operator is shown after an action."""

    message: StrOrPromise
    secret: str | None = None  # a new secret, such as a token
    document: Mapping[str, Any] | None = None  # the credentials file that holds the secret
    is_warning: bool = False
    is_deleted: bool = False  # The target is gone, so the list is shown next.
    address: str | None = None  # the page to show next, instead of the usual one


Run = Callable[[Operator, Any, FormData], Outcome]


@dataclass(frozen=True)
class AdminAction:
    """An action's button and confirmation page.

    `effect` is the text that explains it. `seen(target)` returns the state that must not change while the form is open.
    """

    name: str
    title: StrOrPromise
    effect: StrOrPromise
    right: Enum
    run: Run
    form: type[ActionForm] = ReasonForm
    applies_to: Callable[[Any], bool] = field(default=lambda target: True)
    seen: Callable[[Any], str] = field(default=lambda target: "")
    is_seen_readable: bool = False  # `stale_message` may quote `seen`, because it is more than a revision number
    is_dangerous: bool = False
    is_at_once: bool = False  # a button without a confirmation page, for an action that can be undone
    is_global: bool = False  # refused to operators who are restricted to specific applications
    template: str = "action.html"

    def is_allowed_for(self, operator: Operator) -> bool:
        return operator.may(self.right) and not (self.is_global and operator.application_ids is not None)

    def stale_message(self, seen: str, target: Any) -> str:
        if self.is_seen_readable:
            changed = gettext("The action was not performed, because the object changed from “%(seen)s” to “%(now)s”.")
            return changed % {"seen": seen, "now": self.seen(target)}
        return str(STALE)


class AdminActions(list[AdminAction]):
    """The actions of one page, in the order of their buttons. `shared` are fields of `AdminAction` for all of them."""

    def __init__(self, **shared: Any) -> None:
        self._shared = shared

    def add(self, name: str, title: StrOrPromise, effect: StrOrPromise, **options: Any) -> Callable[[Run], Run]:
        def register(run: Run) -> Run:
            self.append(AdminAction(name, title, effect, run=run, **self._shared | options))
            return run

        return register


def shown_values(form: ActionForm) -> str:
    return " ".join(_digest(field) for field in form.visible_fields())


def edits_in(stale: ActionForm) -> FormData:
    """Returns the cleaned values that the operator changed, and those of the other fields in the same group.

    Merging a start rate or a schedule field by field could produce a value that neither operator entered.
    """
    edited = _differing_from_shown(stale, stale)
    for group in (*stale.side_by_side, *stale.edited_together):
        if edited.intersection(group):
            edited.update(group)
    return {name: value for name, value in stale.cleaned_data.items() if name in edited}


def mark_conflicts(merged: ActionForm, *, stale: ActionForm, current: ActionForm) -> None:
    for name in _differing_from_shown(current, stale):
        if _digest(merged[name]) != _digest(current[name]):
            notice = _("Somebody else changed this. If you save, you replace their value:")
            merged[name].help_text = format_html(
                '<span class="orbit-error">{} {}</span> {}',
                notice,
                clipped(_value_text(current[name])),
                merged[name].help_text,
            )


def _differing_from_shown(form: ActionForm, stale: ActionForm) -> set[str]:
    rendered_digests = stale.cleaned_data["shown"].split()
    return {field.name for field in form.visible_fields() if _digest(field) not in rendered_digests}


def _digest(field: forms.BoundField) -> str:
    return hashlib.sha256(f"{field.name}={','.join(_texts(field))}".encode(errors="replace")).hexdigest()[:8]


def _texts(field: forms.BoundField) -> list[str]:
    """Normalizes a field's values, because a browser submits every value as text and changes its line endings."""
    value: Any = field.value()
    values = value if isinstance(value, list | tuple) else [value]
    # None and False are left out, because a browser submits nothing for an unchecked box.
    return sorted(str(item).replace("\r\n", "\n") for item in values if item is not None and item is not False)


def _value_text(field: forms.BoundField) -> str:
    labels = {str(value): str(label) for value, label in getattr(field.field, "choices", ())}
    return ", ".join(labels.get(text, text) for text in _texts(field))
