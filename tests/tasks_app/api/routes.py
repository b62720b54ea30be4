"""What the API serves, as its routes say: no table of operations that leaves one out can pass."""

from __future__ import annotations

from typing import Any

from django.urls import URLPattern, URLResolver, get_resolver

from tasks_app.api.endpoints import Endpoint
from tasks_app.api.openapi import operation_of
from tasks_app.states import Action

METHODS = ("get", "post", "put", "patch", "delete")


def endpoints(app: str = "") -> list[tuple[str, type[Endpoint]]]:
    """(route, view) of every view under /v1 that this app serves; every app without one."""
    found = []

    def walk(patterns: list[Any], prefix: str) -> None:
        for pattern in patterns:
            route = prefix + str(pattern.pattern)
            if isinstance(pattern, URLResolver):
                walk(pattern.url_patterns, route)
            elif isinstance(pattern, URLPattern) and route.startswith("v1"):
                view = getattr(pattern.callback, "view_class", None) or getattr(pattern.callback, "cls", None)
                if view is not None and view.__module__.startswith(app):
                    found.append((route, view))

    walk(get_resolver().url_patterns, "")
    return found


def operations(app: str) -> set[tuple[str, str, Action]]:
    """(method, route, action) of everything that a caller may ask of this app."""
    return {
        (method.upper(), route, declared.action)
        for route, view in endpoints(app)
        for method in METHODS
        if (declared := operation_of(view, method)) is not None
    }
