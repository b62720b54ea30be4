"""Actions of the admin site: a permission, a form, its texts, and the domain function that is called.

An action has a page of its own. GET shows what would happen and changes nothing; POST acts. The form carries what the
operator saw in `seen`: if the object has changed by then, nothing is done and the page says what changed. Its `key` is
made when the page is rendered, so that a form sent twice acts once.
"""

import uuid
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, ClassVar

import structlog
from django import forms
from django.http import HttpRequest
from django.utils.functional import Promise

from tasks_app.admin import error_messages, fields
from tasks_app.admin.tenants import application_ids
from tasks_app.domain.operators.rights import Operator
from tasks_app.errors import OrbitError

Words = str | Promise
FormData = dict[str, Any]


def operator_of_request(request: HttpRequest) -> Operator:
    """The user of a request with the rights that they have at this moment."""
    request_id = structlog.contextvars.get_contextvars().get("request_id")
    user: Any = request.user
    rights = frozenset(user.get_all_permissions())
    return Operator(user.get_username(), rights, request_id, application_ids(request))


class ActionForm(forms.Form):
    prefilled: ClassVar[tuple[str, ...]] = ()  # fields whose initial value is the target's
    domain_fields: ClassVar[Mapping[str, str]] = {}  # field of a domain error -> form field, where the names differ

    seen = forms.CharField(widget=forms.HiddenInput, required=False)
    key = forms.CharField(widget=forms.HiddenInput, max_length=64)

    def __init__(self, *args: Any, target: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.target = target
        current = {name: getattr(target, name) for name in self.prefilled}
        self.initial = {"key": str(uuid.uuid4()), **current, **self.initial}
        self.prepare()

    def prepare(self) -> None:
        """Adapts fields and initial values to `self.target`."""

    def add_domain_error(self, error: OrbitError) -> None:
        """Shows the error at the visible field that it names, or above the form."""
        named = str(error.details[0].get("field", "")) if error.details else ""
        name = self.domain_fields.get(named, named)
        is_visible = name in self.fields and not self[name].is_hidden
        self.add_error(name if is_visible else None, error_messages.explain(error))


class ReasonForm(ActionForm):
    """For actions that need a reason in the audit log."""

    reason = fields.reason(rows=3)


@dataclass(frozen=True)
class Outcome:
    """What to tell the operator; `secret` is shown once, in the answer to this POST alone."""

    message: Words
    secret: str | None = None
    document: Mapping[str, Any] | None = None  # the credentials file that holds the secret
    is_bad: bool = False  # shown as a warning
    is_gone: bool = False  # the object was deleted
    address: str | None = None  # the page to show next, such as that of a new object


Run = Callable[[Operator, Any, FormData], Outcome]


@dataclass(frozen=True)
class AdminAction:
    """`run(operator, target, cleaned data)` calls the domain. `seen(target)` is the guarded state, as readable text."""

    name: str
    title: Words
    effect: Words
    right: Enum  # one of `Right`, or of the same enum of another app
    run: Run
    form: type[ActionForm] = ReasonForm
    fits: Callable[[Any], bool] = field(default=lambda target: True)
    seen: Callable[[Any], str] = field(default=lambda target: "")
    is_dangerous: bool = False
    is_at_once: bool = False  # a button without a page: it asks nothing, and can be taken back
    is_global: bool = False  # refused to operators who are tied to applications
    template: str = "action.html"  # in templates/orbit/; another template should extend this one

    def is_open_to(self, operator: Operator) -> bool:
        return operator.may(self.right) and not (self.is_global and operator.application_ids is not None)


class AdminActions(list[AdminAction]):
    """The actions of one page, in the order of their buttons. `shared` are fields of `AdminAction` for all of them."""

    def __init__(self, **shared: Any) -> None:
        self._shared = shared

    def add(self, name: str, title: Words, effect: Words, **options: Any) -> Callable[[Run], Run]:
        """Decorates the function that an action runs."""

        def register(run: Run) -> Run:
            self.append(AdminAction(name, title, effect, run=run, **self._shared | options))
            return run

        return register
