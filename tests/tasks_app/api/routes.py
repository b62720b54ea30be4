"""What the API serves, as its routes say: no table of operations that leaves one out can pass."""

from collections.abc import Iterator
from typing import Any

from django.urls import URLResolver, get_resolver

from tasks_app.api.description.openapi import operation_of
from tasks_app.api.endpoints import Endpoint
from tasks_app.states import Action

METHODS = ("get", "post", "put", "patch", "delete")


def endpoints(app: str = "") -> list[tuple[str, type[Endpoint]]]:
    """(route, view) of every view under /v1 that this app serves; every app without one."""
    views = [(route, getattr(view, "view_class", None)) for route, view in _routes(get_resolver(), "")]
    return [(route, view) for route, view in views if route[:2] == "v1" and view and view.__module__.startswith(app)]


def _routes(resolver: URLResolver, prefix: str) -> Iterator[tuple[str, Any]]:
    for entry in resolver.url_patterns:
        route = prefix + str(entry.pattern)
        yield from _routes(entry, route) if isinstance(entry, URLResolver) else [(route, entry.callback)]


def operations(app: str) -> set[tuple[str, str, Action]]:
    """(method, route, action) of everything that a caller may ask of this app."""
    return {
        (method.upper(), route, declared.action)
        for route, view in endpoints(app)
        for method in METHODS
        if (declared := operation_of(view, method)) is not None
    }
