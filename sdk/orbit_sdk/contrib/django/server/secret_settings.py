"""Hides the secrets in `OPTIONS["NODE"]` from Django's error mail and debug page.

No rule of Django's matches `DATABASE_URL`. A `Secret` in its place works with any exception reporter filter.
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
    secrets: list[Secret] = []
    for backend in backends:
        if isinstance(backend, Mapping):
            secrets += hide_secrets(backend.get("OPTIONS"))
    _hide_in_other_settings(secrets)
    _hide_in_requests(secrets)


def _hide_in_other_settings(secrets: list[Secret]) -> None:
    module = sys.modules.get(getattr(settings, "SETTINGS_MODULE", None) or "")
    module_settings = vars(module) if module else {}
    for name, value in module_settings.items():
        if name.isupper() and _contains(value, secrets) and getattr(settings, name, None) == value:
            setattr(settings, name, Secret(value))


def _hide_in_requests(secrets: list[Secret]) -> None:
    variables = [
        name
        for name, value in os.environ.items()
        if _contains(value, secrets) or (name.startswith("ORBIT_") and _is_secret(name, value))
    ]

    def hide_variables(environ: MutableMapping[str, object] | None = None, **kwargs: object) -> None:
        """Hide the variables in `request.META`, into which `runserver` and other servers copy the environment."""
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


def _hide(container: MutableMapping[object, object], name: object) -> list[Secret]:
    value = container[name]
    if isinstance(value, Mapping):
        members = value if isinstance(value, MutableMapping) else dict(value)
        container[name] = members
        return [secret for member in list(members) for secret in _hide(members, member)]
    if isinstance(value, str) and _is_secret(str(name), value):
        secret = container[name] = Secret(value)
        return [secret]
    return []


def _is_secret(name: str, value: str) -> bool:
    return "@" in value or (bool(value) and name.endswith(_SECRET_SUFFIXES))


def _contains(value: object, secrets: list[Secret]) -> bool:
    # `isinstance` would evaluate a lazy setting.
    return type(value) is str and any(secret in value for secret in secrets)
