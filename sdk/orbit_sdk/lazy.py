"""Lets the layers below the Django integration use its parts, which are imported on first use."""

from functools import cache
from pkgutil import resolve_name
from typing import Any, Literal

ProjectPart = Literal["outbox", "policy", "tenants", "records"]
# The dotted paths of what the Django integration implements for the layers below it. Its app fills this in.
PROJECT_PARTS: dict[ProjectPart, str] = {}
_resolve = cache(resolve_name)


def project_part(name: ProjectPart) -> Any:
    """Return a class or function of the Django integration, or None if its app is not installed."""
    return _resolve(PROJECT_PARTS[name]) if name in PROJECT_PARTS else None
