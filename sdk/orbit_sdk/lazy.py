"""Imports parts of the SDK on first use, so that a web process does not load the worker."""

import sys
from collections.abc import Callable, Sequence
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from pkgutil import resolve_name
from typing import Any, Literal

ProjectPart = Literal["outbox", "policy", "tenants", "records"]
# The dotted paths of what the Django integration implements for the layers below it. Its app fills this in.
PROJECT_PARTS: dict[ProjectPart, str] = {}
_resolve = cache(resolve_name)


def lazy_exports(package: str, modules: Sequence[str]) -> Callable[[str], object]:
    """Return the package's `__getattr__`, which looks for each name of its `__all__` in `modules`, in that order.

    List the modules that are cheap to import first. Submodules are imported on first access too.
    """
    members = vars(sys.modules[package])

    def find(name: str) -> object:
        if name in members["__all__"]:
            for module in (import_module(f"{package}.{path}") for path in modules):
                if hasattr(module, name):
                    return members.setdefault(name, getattr(module, name))
        if name.isidentifier() and find_spec(f"{package}.{name}") is not None:
            return import_module(f"{package}.{name}")
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    members["__dir__"] = lambda: sorted({*members, *members["__all__"]})
    return find


def project_part(name: ProjectPart) -> Any:
    """Return a class or function of the Django integration, or None if its app is not installed."""
    return _resolve(PROJECT_PARTS[name]) if name in PROJECT_PARTS else None
