"""Finds the address that the browser used, for the server's links and CSRF check. It follows `CsrfViewMiddleware`."""

from urllib.parse import SplitResult, urlsplit

from django.conf import settings
from django.http import HttpRequest
from django.urls import get_script_prefix
from django.utils.http import is_same_domain


def browser_origin(request: HttpRequest) -> str:
    """Return the origin of the page that sent the request if the project trusts it, or else the request's own."""
    own = f"{request.scheme}://{request.get_host()}"
    try:
        source = urlsplit(request.headers.get("Origin", request.headers.get("Referer", "")))
    except ValueError:
        return own
    is_trusted = _is_trusted_origin(source) if "Origin" in request.headers else _is_trusted_referer(source, request)
    return f"{source.scheme}://{source.netloc}" if is_trusted else own


def stripped_prefix(request: HttpRequest) -> str:
    """Return the script prefix if `request.path` lacks it. Under ASGI, Django does not add FORCE_SCRIPT_NAME."""
    return get_script_prefix().rstrip("/") if request.path == request.path_info else ""


def _is_trusted_origin(origin: SplitResult) -> bool:
    for trusted in map(urlsplit, settings.CSRF_TRUSTED_ORIGINS):
        if origin.scheme != trusted.scheme:
            continue
        if "*" in trusted.netloc:
            matches = is_same_domain(origin.netloc, trusted.netloc.lstrip("*"))
        else:
            matches = origin == trusted
        if matches:
            return True
    return False


def _is_trusted_referer(referer: SplitResult, request: HttpRequest) -> bool:
    hosts = [urlsplit(trusted).netloc.lstrip("*") for trusted in settings.CSRF_TRUSTED_ORIGINS]
    domain = settings.SESSION_COOKIE_DOMAIN if settings.CSRF_USE_SESSIONS else settings.CSRF_COOKIE_DOMAIN
    if domain:
        hosts.append(domain if request.get_port() in ("80", "443") else f"{domain}:{request.get_port()}")
    return referer.scheme == "https" and any(is_same_domain(referer.netloc, host) for host in hosts)
