"""Actions that create an object. Their form is a `CreateForm`, and their target is None."""

from collections.abc import Sequence
from typing import Any, ClassVar

from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse

from tasks_app.admin.base import OrbitModelAdmin
from tasks_app.admin.forms.actions import ActionForm, AdminAction, operator_of_request
from tasks_app.errors import OrbitError
from tasks_app.errors import PermissionDenied as DomainPermissionDenied


class CreateForm(ActionForm):
    """Sets `request` before `prepare()` runs, so that a subclass can offer only the operator's own tenants."""

    def __init__(self, *args: Any, request: HttpRequest, **kwargs: Any) -> None:
        self.request = request
        super().__init__(*args, target=None, **kwargs)


class CreatingAdmin(OrbitModelAdmin):
    create_actions: ClassVar[Sequence[AdminAction]] = ()

    def routes(self) -> list[Any]:
        name = f"{self.opts.app_label}_{self.opts.model_name}_create"
        return [*super().routes(), ("do/<slug:action>/", self.create_view, name)]

    def changelist_view(self, request: HttpRequest, extra_context: dict[str, Any] | None = None) -> HttpResponse:
        operator = operator_of_request(request)
        allowed = [action for action in self.create_actions if action.is_allowed_for(operator)]
        buttons = [(action, self.address("create", action.name)) for action in allowed]
        return super().changelist_view(request, {**(extra_context or {}), "create_buttons": buttons})

    def create_view(self, request: HttpRequest, action: str) -> HttpResponse:
        admin_action = next((candidate for candidate in self.create_actions if candidate.name == action), None)
        if admin_action is None:
            raise Http404
        self.authorize(request)
        if not admin_action.is_allowed_for(operator_of_request(request)):
            raise PermissionDenied
        form_class: Any = admin_action.form
        if request.method == "POST":
            form = form_class(request.POST, request=request)
        else:
            # A link can prefill the form, but must not set its idempotency `key` or `seen`.
            initial = {name: value for name, value in request.GET.items() if name not in ("key", "seen")}
            form = form_class(initial=initial, request=request)
        if form.is_valid() and "preview" not in request.POST:
            return self._create(request, admin_action, form)
        return self._create_page(request, admin_action, form)

    def _create(self, request: HttpRequest, action: AdminAction, form: CreateForm) -> HttpResponse:
        try:
            outcome = action.run(operator_of_request(request), None, form.cleaned_data)
        except DomainPermissionDenied as error:
            raise PermissionDenied from error
        except OrbitError as error:
            form.add_domain_error(error)
            return self._create_page(request, action, form)
        return self.report(request, action, outcome, outcome.address or self.address("changelist"))

    def _create_page(self, request: HttpRequest, action: AdminAction, form: CreateForm) -> HttpResponse:
        back = self.address("changelist")
        return self.render(request, action.template, action.title, action=action, form=form, fits=True, back=back)
