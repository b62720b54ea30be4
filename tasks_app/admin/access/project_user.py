"""The `request.user` of a request that a trusted Django project has signed."""

from dataclasses import dataclass

from tasks_app.domain.operators.rights import Operator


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
