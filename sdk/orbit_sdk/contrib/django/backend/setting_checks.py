"""Checks the settings of one `OrbitBackend`."""

from collections.abc import Iterator, Mapping
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Error, Warning

from orbit_sdk.contrib.django.defining.options import setting_errors
from orbit_sdk.contrib.django.defining.queue_limits import declared_limits
from orbit_sdk.contrib.django.defining.tenants import tenant_function
from orbit_sdk.contrib.django.results.building import APP
from orbit_sdk.contrib.django.server.login_keys import configured_keys
from orbit_sdk.contrib.django.server.options import node_options
from orbit_sdk.contrib.django.sharing.destinations import SendsToOrbit
from orbit_sdk.errors import ConfigError
from orbit_sdk.states import Policy

_OPTIONS = (
    "URL",
    "CREDENTIALS_FILE",
    "POLICY",
    "CLIENT",
    "SUBMIT_SECONDS",
    "DEFAULTS",
    "TASK_OPTIONS",
    "MIDDLEWARE",
    "LATE_RESULTS",
    "NODE",
    "NOTIFY",
    "LOGIN_KEY",
    "SCHEDULE_SOURCE",
    "CELERY_APP",
    "QUEUE_LIMITS",
    "CURRENT_TENANT",
)


def check_settings(backend: SendsToOrbit) -> Iterator[CheckMessage]:
    yield from _check_option_names(backend)
    for problem in _invalid_values(backend):
        yield _error(backend, problem)
    if not apps.is_installed(APP):
        yield Warning(
            f"TASKS[{backend.alias!r}]: {APP!r} is not in INSTALLED_APPS, so enqueue() submits each task at "
            "once, even if the transaction rolls back, and `manage.py orbit` is not available.",
            hint=f"Add {APP!r} to INSTALLED_APPS and run `manage.py migrate`.",
            id="orbit_sdk.W002",
        )


def check_client(backend: SendsToOrbit) -> Iterator[CheckMessage]:
    try:
        node_options(backend.options)  # This only validates NODE.
    except ConfigError:
        if apps.is_installed(APP):  # The app's own check reports an invalid NODE as E020.
            return
    try:
        backend.client  # noqa: B018 (created on first use)
    except ConfigError as error:
        yield Warning(f"TASKS[{backend.alias!r}]: {error}", id="orbit_sdk.W001")


def policy_name(options: Mapping[str, Any]) -> str:
    """The returned name may be invalid."""
    return str(options.get("POLICY") or Policy.AGED).strip().upper()


def _check_option_names(backend: SendsToOrbit) -> Iterator[CheckMessage]:
    unknown = sorted(backend.options.keys() - set(_OPTIONS))
    if unknown:
        yield _error(backend, f"unknown OPTIONS: {', '.join(unknown)}. Valid options are {', '.join(_OPTIONS)}")

    alias_settings = getattr(settings, "TASKS", {}).get(backend.alias, {})
    misplaced = sorted(alias_settings.keys() & set(_OPTIONS))
    for name in misplaced:
        yield Warning(f"TASKS[{backend.alias!r}]: {name} has no effect outside OPTIONS.", id="orbit_sdk.W019")


def _invalid_values(backend: SendsToOrbit) -> Iterator[str]:
    options = backend.options
    if policy_name(options) not in list(Policy):
        yield f"POLICY must be AGED or STRICT, not {options['POLICY']!r}"
    for name in ("LATE_RESULTS", "NOTIFY"):
        if type(options.get(name, True)) is not bool:
            yield f"{name} must be True or False, not {options[name]!r}"
    try:
        backend.submit_seconds()
    except ConfigError as error:
        yield str(error)
    for read_option in (configured_keys, declared_limits, tenant_function):
        try:
            read_option(options)
        except ConfigError as error:
            yield str(error)
    for invalid_setting in setting_errors(options):
        yield str(invalid_setting)


def _error(backend: SendsToOrbit, message: str) -> CheckMessage:
    return Error(f"TASKS[{backend.alias!r}]: {message}", id="orbit_sdk.E001")
