"""The undocumented names of Sentry's SDK. Without them, the arguments of sensitive tasks reach Sentry unmasked."""

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

from orbit_sdk.worker.internals.checking import Names

# Every supported version has these. One that lacks another hook does not send that kind of data either.
_HOOKS = ("before_breadcrumb", "before_send")
NAMES = (
    Names("sentry_sdk:get_client", ("is_active", "options"), lambda get_client: get_client()),
    Names("sentry_sdk.consts:DEFAULT_OPTIONS", _HOOKS, lambda options: SimpleNamespace(**options)),
)


def configured_hook(options: Mapping[str, Any], name: str) -> Any:
    # Sentry 2 keeps some hooks under `_experiments`.
    return options.get(name) or (options.get("_experiments") or {}).get(name)
