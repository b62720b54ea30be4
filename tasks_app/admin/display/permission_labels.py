"""Labels permissions in the user's language. Django stores their names in English, and does not translate them."""

from django.contrib.auth import get_permission_codename
from django.contrib.auth.models import Permission
from django.utils.translation import gettext, gettext_noop

_DEFAULT_NAMES = {
    "add": gettext_noop("Can add %(model)s"),
    "change": gettext_noop("Can change %(model)s"),
    "delete": gettext_noop("Can delete %(model)s"),
    "view": gettext_noop("Can view %(model)s"),
}


def permission_label(permission: Permission) -> str:
    """Django's own label begins with the app's name, which leaves no room for the permission's."""
    return f"{permission.content_type.name} | {_name(permission)}"


def _name(permission: Permission) -> str:
    model = permission.content_type.model_class()
    if model is None:
        return permission.name
    declared = dict(model._meta.permissions).get(permission.codename)
    if declared is not None:
        return gettext(str(declared))
    for action, name in _DEFAULT_NAMES.items():
        if permission.codename == get_permission_codename(action, model._meta):
            return gettext(name) % {"model": model._meta.verbose_name}
    return permission.name
