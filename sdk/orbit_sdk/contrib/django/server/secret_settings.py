"""Hides the secrets in `OPTIONS["NODE"]` from Django's error mail and debug page.

Django hides a setting by its name, and no rule of its own matches `DATABASE_URL`. The values are therefore replaced
with equal strings that have another `repr`, which works whichever exception reporter filter a project has.
"""

import os
import sys
from collections.abc import Mapping, MutableMapping

from django.conf import settings
from django.core.signals import request_started

from orbit_sdk.encoding.redaction import Secret

_SECRET_SUFFIXES = ("_URL", "_KEY", "_KEYS", "_TOKEN", "_OUTBOXES")


def hide_secret_settings() -> None:
    """Hide the secrets in TASKS, and the settings and environment variables that they were taken from."""
    tasks = getattr(settings, "TASKS", None)
    backends = tasks.values() if isinstance(tasks, Mapping) else ()
    found = [secret for one in backends if isinstance(one, Mapping) for secret in hide_secrets(one.get("OPTIONS"))]
    module = sys.modules.get(getattr(settings, "SETTINGS_MODULE", None) or "")
    for name, value in vars(module).items() if module else ():
        if name.isupper() and _contains(value, found) and getattr(settings, name, None) == value:
            setattr(settings, name, Secret(value))
    variables = [
        name
        for name, value in os.environ.items()
        if _contains(value, found) or (name.startswith("ORBIT_") and _is_secret(name, value))
    ]

    def hide_variables(environ: MutableMapping[str, object] | None = None, **kwargs: object) -> None:
        """Some WSGI servers, `runserver` among them, copy the process's environment into `request.META`."""
        for name in variables:
            if environ is not None and isinstance(environ.get(name), str):
                environ[name] = Secret(environ[name])

    if variables:
        request_started.connect(hide_variables, weak=False, dispatch_uid=__name__)


def hide_secrets(options: object) -> list[Secret]:
    """Hide the secrets in a backend's OPTIONS, which may be invalid, and return them."""
    if not isinstance(options, MutableMapping):
        return []
    return [secret for name in ("NODE", "URL", "LOGIN_KEY") if name in options for secret in _hide(options, name)]


def _hide(holder: MutableMapping[object, object], name: object) -> list[Secret]:
    value = holder[name]
    if isinstance(value, Mapping):
        members = holder[name] = value if isinstance(value, MutableMapping) else dict(value)
        return [secret for member in list(members) for secret in _hide(members, member)]
    if isinstance(value, str) and _is_secret(str(name), value):
        secret = holder[name] = Secret(value)
        return [secret]
    return []


def _is_secret(name: str, value: str) -> bool:
    return "@" in value or (bool(value) and name.endswith(_SECRET_SUFFIXES))


def _contains(value: object, secrets: list[Secret]) -> bool:
    # `isinstance` would evaluate a lazy setting.
    return type(value) is str and any(secret in value for secret in secrets)
