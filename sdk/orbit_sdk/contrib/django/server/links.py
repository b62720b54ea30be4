"""Finds where the project mounts Orbit's admin site, and the address at which operators open it.

Build links for mail and logs in the main thread, because Django sets the script prefix only there.
"""

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from django.apps import apps
from django.conf import settings
from django.http.request import validate_host
from django.urls import NoReverseMatch, URLResolver, get_resolver, get_script_prefix, get_urlconf, reverse
from django.utils.translation import get_supported_language_variant

from orbit_sdk.contrib.django.server.options import NodeOptions, node_options
from orbit_sdk.contrib.django.sharing.destinations import destination_of

_RUNSERVER_ORIGIN = "http://127.0.0.1:8000"
# Matches a public domain name, but not a wildcard pattern, an IP address or the name of a container.
_PUBLIC_HOST = re.compile(r"([\w-]+\.)+(?!(internal|local|localhost)$)[a-z][\w-]*", re.IGNORECASE)

APP_NAME = "orbit_site"


def site_url(options: Mapping[str, Any], alias: str | None = None) -> str:
    """Return what precedes `/admin/`: only a path if the project's host is unknown, and "" without a mount or proxy."""
    configured_url = given_site_url(options)
    if configured_url:
        return configured_url
    node = node_options(options)
    proxy_url = _proxied_url(node) if node else ""
    # Without a login key, a mount lets nobody in. With NODE, the key is derived from the project's secret key.
    can_vouch_for_users = node or options.get("LOGIN_KEY")
    mount_path = mounted_path(alias) if can_vouch_for_users else None
    origin = _project_origin()
    if mount_path is None:
        return proxy_url
    if proxy_url and not origin:  # The mount would give only a path.
        return proxy_url
    return origin + _in_served_language(mount_path).rstrip("/")


def given_site_url(options: Mapping[str, Any]) -> str:
    node = node_options(options)
    in_node_settings = None if node is None else node.server_settings.get("ORBIT_SITE_URL")
    url = in_node_settings or os.environ.get("ORBIT_SITE_URL", "")
    return url.rstrip("/").removesuffix("/admin")


def advice_for_links(options: Mapping[str, Any], alias: str | None) -> str:
    site, node = site_url(options, alias), node_options(options)
    if site.startswith("/"):
        place = 'NODE["SETTINGS"]' if node else "the environment"
        return f"For complete links, set ORBIT_SITE_URL in {place} to the address of {site}/ in your project."
    has_no_address = node is not None and not site
    if has_no_address and not has_project_login():  # A mount would not help, because the project has no users.
        return (
            'Set ORBIT_SITE_URL in NODE["SETTINGS"] to the address at which operators reach the server. They log in '
            "with a user from `manage.py orbit_server createsuperuser`."
        )
    if has_no_address:
        return (
            "The node does not know your project's users. For links that accept their login, add "
            'path("orbit/", include("orbit_sdk.contrib.django.urls")) to urlpatterns.'
        )
    return ""


def outbox_url(options: Mapping[str, Any], alias: str | None) -> str:
    if not getattr(settings, "ROOT_URLCONF", None):
        return ""
    try:
        path = _in_served_language(reverse("admin:orbit_outbox_outboxentry_changelist"))
    except NoReverseMatch:
        return ""
    site = site_url(options, alias)
    mount_path = _in_served_language(mounted_path(alias) or "").rstrip("/")
    if mount_path and site.endswith(mount_path):  # What precedes the mount's path is then the project's own address.
        return site.removesuffix(mount_path) + path
    return _project_origin() + path


def _project_origin() -> str:
    if settings.DEBUG:  # The settings may name the hosts of production.
        return _RUNSERVER_ORIGIN
    origins = [
        *settings.CSRF_TRUSTED_ORIGINS,
        *(f"https://{host}" for host in settings.ALLOWED_HOSTS if ":" not in host),  # not IPv6, and no port
    ]
    hosts: dict[str, str] = {origin.rstrip("/"): urlsplit(origin).hostname or "" for origin in origins}
    public = [origin for origin, host in hosts.items() if _PUBLIC_HOST.fullmatch(host)]
    for origin in public:
        if validate_host(hosts[origin], settings.ALLOWED_HOSTS):
            return origin
    # A trusted origin that is not an allowed host is the last resort, because it may be a separate front end's.
    return public[0] if public else ""


def _proxied_url(node: NodeOptions) -> str:
    if node.url:
        return node.url
    # A server that trusts a proxy is assumed to be behind it, under its first allowed host that is not a pattern.
    hosts = [host for host in node.allowed_hosts if not host.startswith((".", "*"))]
    is_proxied = hosts and "ORBIT_TRUSTED_PROXIES" in node.server_settings
    return f"https://{hosts[0]}" if is_proxied else ""


def _in_served_language(path: str) -> str:
    # Outside a request, `i18n_patterns` gives `/en-us/`, but the project may serve only `/en/`.
    root, code = get_script_prefix(), settings.LANGUAGE_CODE
    if path.startswith(f"{root}{code}/"):
        with suppress(LookupError):  # Django's own check reports the unknown language.
            return root + get_supported_language_variant(code) + path.removeprefix(root + code)
    return path


class Mount(NamedTuple):
    path: str  # such as "/orbit/"
    namespace: str
    alias: str | None  # in TASKS; None for the main backend


def has_project_login() -> bool:
    """Whether the project has `django.contrib.auth`. Without it, a mount only points to the server's own login."""
    return apps.is_installed("django.contrib.auth")


def mounted_path(alias: str | None) -> str | None:
    """Return the path of the backend's admin site. An `alias` of None means the main backend."""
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
