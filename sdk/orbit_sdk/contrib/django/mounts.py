"""Finds where the project's URLconf includes Orbit's admin site."""

from collections.abc import Iterator

from django.conf import settings
from django.urls import NoReverseMatch, URLResolver, get_resolver, get_urlconf, reverse

from orbit_sdk.contrib.django.destinations import destination_of

APP_NAME = "orbit_site"


def mounted_path(alias: str | None) -> str | None:
    """The path of the backend's site, such as `/orbit/`, if it has one. None means the main alias."""
    if not getattr(settings, "ROOT_URLCONF", None):
        return None
    for namespace, mounted_alias in _mounts(get_resolver(get_urlconf()), "", None):
        if destination_of(mounted_alias) == destination_of(alias):
            try:
                return reverse(f"{namespace}index")
            except NoReverseMatch:  # The prefix has parameters.
                continue
    return None


def _mounts(resolver: URLResolver, namespace: str, alias: str | None) -> Iterator[tuple[str, str | None]]:
    namespace += f"{resolver.namespace}:" if resolver.namespace else ""
    alias = (resolver.default_kwargs or {}).get("backend", alias)
    if resolver.app_name == APP_NAME:
        yield namespace, alias
    for pattern in resolver.url_patterns:
        if isinstance(pattern, URLResolver):
            yield from _mounts(pattern, namespace, alias)
