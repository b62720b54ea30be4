"""Finds where the project's URLconf includes Orbit's admin site."""

from collections.abc import Iterator
from typing import NamedTuple

from django.apps import apps
from django.conf import settings
from django.urls import NoReverseMatch, URLResolver, get_resolver, get_urlconf, reverse

from orbit_sdk.contrib.django.sharing.destinations import destination_of

APP_NAME = "orbit_site"


class Mount(NamedTuple):
    path: str  # such as "/orbit/"
    namespace: str
    alias: str | None  # in TASKS; None for the main backend


def has_project_login() -> bool:
    """Whether the project has `django.contrib.auth`. Without it, a mount only points to the server's own login."""
    return apps.is_installed("django.contrib.auth")


def mounted_path(alias: str | None) -> str | None:
    """An `alias` of None means the main backend."""
    if not has_project_login():
        return None
    for mount in mounts():
        # Aliases with the same connection to Orbit have the same destination, and so share a site.
        if destination_of(mount.alias) == destination_of(alias):
            return mount.path
    return None


def mounts() -> Iterator[Mount]:
    """Yield the mounts that have a fixed path."""
    if not getattr(settings, "ROOT_URLCONF", None):
        return
    for namespace, alias in _mounts(get_resolver(get_urlconf()), "", None):
        try:
            yield Mount(reverse(f"{namespace}index"), namespace.removesuffix(":"), alias)
        except NoReverseMatch:  # The path of the `include()` has parameters.
            continue


def _mounts(resolver: URLResolver, namespace: str, alias: str | None) -> Iterator[tuple[str, str | None]]:
    namespace += f"{resolver.namespace}:" if resolver.namespace else ""
    alias = (resolver.default_kwargs or {}).get("backend", alias)
    if resolver.app_name == APP_NAME:
        yield namespace, alias
    for pattern in resolver.url_patterns:
        if isinstance(pattern, URLResolver):
            yield from _mounts(pattern, namespace, alias)
