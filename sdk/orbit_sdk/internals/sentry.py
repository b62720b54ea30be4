"""Lists the undocumented names of Sentry's SDK that Orbit needs, so that they can be checked at startup.

Orbit masks the arguments of sensitive tasks in Sentry's *hooks*, the options such as `before_send` that filter what is
sent. If one of these names is missing, those arguments reach Sentry unmasked.
"""

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

from orbit_sdk.internals.checking import Names

# Only these two hooks are checked, because every supported version has them. A version that lacks another hook does not
# send that kind of data either.
_HOOKS = ("before_breadcrumb", "before_send")
# Each item has an object to import, the attributes to check, and a function that builds the object that has them.
NAMES = (
    Names("sentry_sdk:get_client", ("is_active", "options"), lambda get_client: get_client()),
    Names("sentry_sdk.consts:DEFAULT_OPTIONS", _HOOKS, lambda options: SimpleNamespace(**options)),
)


def configured_hook(options: Mapping[str, Any], name: str) -> Any:
    """Return the project's own hook with this name, if any. Sentry 2 keeps some under `_experiments`."""
    return options.get(name) or (options.get("_experiments") or {}).get(name)
