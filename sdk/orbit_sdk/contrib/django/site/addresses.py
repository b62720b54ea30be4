"""Finds the address that the browser used, which a proxy may have changed on the way to the project."""

from urllib.parse import SplitResult, urlsplit

from django.conf import settings
from django.http import HttpRequest
from django.urls import get_script_prefix
from django.utils.http import is_same_domain


def browser_origin(request: HttpRequest) -> str:
    """The origin of the page that sent the request if Django's CSRF check trusts it, or else the request's own."""
    own = f"{request.scheme}://{request.get_host()}"
    try:
        source = urlsplit(request.headers.get("Origin", request.headers.get("Referer", "")))
    except ValueError:
        return own
    is_trusted = _is_trusted_origin(source) if "Origin" in request.headers else _is_trusted_referer(source, request)
    return f"{source.scheme}://{source.netloc}" if is_trusted else own


def stripped_prefix(request: HttpRequest) -> str:
    """What `request.path` lacks. Under ASGI, Django does not add FORCE_SCRIPT_NAME to it."""
    return get_script_prefix().rstrip("/") if request.path == request.path_info else ""


def _is_trusted_origin(origin: SplitResult) -> bool:
    return any(
        origin.scheme == trusted.scheme
        and (is_same_domain(origin.netloc, trusted.netloc.lstrip("*")) if "*" in trusted.netloc else origin == trusted)
        for trusted in map(urlsplit, settings.CSRF_TRUSTED_ORIGINS)
    )


def _is_trusted_referer(referer: SplitResult, request: HttpRequest) -> bool:
    hosts = [urlsplit(trusted).netloc.lstrip("*") for trusted in settings.CSRF_TRUSTED_ORIGINS]
    if domain := settings.SESSION_COOKIE_DOMAIN if settings.CSRF_USE_SESSIONS else settings.CSRF_COOKIE_DOMAIN:
        hosts.append(domain if request.get_port() in ("80", "443") else f"{domain}:{request.get_port()}")
    return referer.scheme == "https" and any(is_same_domain(referer.netloc, host) for host in hosts)
