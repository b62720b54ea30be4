"""Lets the rest of the SDK use the Django integration without importing Django.

The *parts* are the writer of the outbox, the namespace's policy, the project's tenants, its completion records, and the
helpers and the default policy for `orbit_sdk.testing`.
"""

from functools import cache
from pkgutil import resolve_name
from typing import Any, Literal

ProjectPart = Literal["outbox", "policy", "tenants", "records", "testing", "testing_policy"]
# Django's `OrbitConfig` fills in the dotted paths.
PROJECT_PARTS: dict[ProjectPart, str] = {}
_resolve = cache(resolve_name)


def project_part(name: ProjectPart) -> Any:
    """Return a module, class or function of the Django integration, or None if its app is not installed."""
    return _resolve(PROJECT_PARTS[name]) if name in PROJECT_PARTS else None
