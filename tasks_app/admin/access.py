"""Identifies the operator, and restricts admin pages to the applications that they are assigned to."""

from dataclasses import dataclass
from typing import Any, Final

from django.contrib import admin
from django.db.models import QuerySet
from django.http import HttpRequest
from unfold.contrib.filters.admin import RelatedDropdownFilter

from tasks_app.domain.operators import rights
from tasks_app.domain.operators.rights import Operator
from tasks_app.domain.reports.attention import filter_by_tenants
from tasks_app.models import Namespace

NO_TENANT: Final = ""  # the `tenant_path` of rows that belong to no tenant, such as nodes
_CACHE_ATTRIBUTE: Final = "_orbit_application_ids"


def application_ids(request: HttpRequest) -> frozenset[str] | None:
    user: object = request.user
    if isinstance(user, ProjectUser):
        return user.operator.application_ids
    if not hasattr(request, _CACHE_ATTRIBUTE):
        user_id = getattr(user, "pk", None)
        setattr(request, _CACHE_ATTRIBUTE, None if user_id is None else rights.application_ids_of(user_id))
    found: frozenset[str] | None = getattr(request, _CACHE_ATTRIBUTE)
    return found


def namespace_ids(request: HttpRequest) -> list[str]:
    """Returns a list, because a subquery would keep queries from using an index."""
    found = filter_by_tenants(Namespace.objects.all(), "application_id", application_ids(request))
    return list(found.values_list("namespace_id", flat=True))


def has_one_namespace(request: HttpRequest) -> bool:
    if "orbit_has_one_namespace" not in vars(request):
        vars(request)["orbit_has_one_namespace"] = len(namespace_ids(request)) == 1
    return bool(vars(request)["orbit_has_one_namespace"])


def filter_by_tenant(request: HttpRequest, rows: QuerySet[Any], path: str) -> QuerySet[Any]:
    allowed_ids = application_ids(request)
    if allowed_ids is None or path == NO_TENANT:
        return rows
    if path.rpartition("__")[2] == "application_id":
        return rows.filter(**{f"{path}__in": sorted(allowed_ids)})
    return rows.filter(**{f"{path}__in": namespace_ids(request)})


class TenantRelatedFilter(RelatedDropdownFilter):
    def field_choices(self, field: Any, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        # The related model's own admin already restricts its rows to the user's tenants.
        page: Any = admin.site.get_model_admin(field.related_model)
        rows = page.get_queryset(request).select_related(*page.get_list_select_related(request))
        return sorted(((row.pk, str(row)) for row in rows), key=lambda choice: choice[1])


@dataclass(frozen=True)
class ProjectUser:
    """Has what the admin site needs of a user. It is not a model, so it cannot be saved or given a session."""

    operator: Operator

    is_project_user = True
    is_active = is_staff = is_authenticated = True
    is_superuser = is_anonymous = False

    def __str__(self) -> str:
        return self.operator.name

    @property
    def pk(self) -> str:
        """The key under which the theme caches this user's search results. It never equals a real account's ID."""
        return f"{self.operator.project_role} {self.operator.name}"

    def get_username(self) -> str:
        return self.operator.name

    def has_perm(self, permission: str, obj: object = None) -> bool:
        return permission in self.operator.rights

    def has_module_perms(self, app_label: str) -> bool:
        return any(right.startswith(f"{app_label}.") for right in self.operator.rights)
