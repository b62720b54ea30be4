"""Converts the browser's request and the server's reply. Only the listed headers and cookies pass."""

from collections.abc import AsyncIterator, Iterator
from http.cookies import SimpleCookie
from urllib.parse import SplitResult, quote, urlsplit

import httpx2
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.exceptions import RequestDataTooBig
from django.core.handlers.asgi import ASGIRequest
from django.http import HttpRequest, HttpResponse, HttpResponseBase, StreamingHttpResponse
from django.urls import get_script_prefix
from django.utils.cache import patch_cache_control
from django.utils.http import is_same_domain

from orbit_sdk.contract.logins import Request
from orbit_sdk.contrib.django.site.nodes import BODY_BYTES_MAX, Reply

REQUEST_HEADERS = (
    *("Accept", "Accept-Language", "Content-Type", "If-Modified-Since", "If-None-Match"),
    *("Origin", "Referer", "X-CSRFToken", "X-Orbit-Refresh", "X-Requested-With"),
)
RESPONSE_HEADERS = (
    *("Allow", "Content-Disposition", "Content-Language", "Content-Type", "Location", "Retry-After", "X-Request-Id"),
    *("Cache-Control", "ETag", "Expires", "Last-Modified", "Vary"),
    *("Content-Security-Policy", "Cross-Origin-Opener-Policy", "Permissions-Policy", "Referrer-Policy"),
    *("X-Content-Type-Options", "X-Frame-Options"),
)
# The server's cookies, and their names in the browser, where they must not collide with the project's own.
COOKIES = {name: f"orbit_site_{name}" for name in ("csrftoken", "django_language", "messages", "sessionid")}


def node_request(request: HttpRequest, path: str) -> tuple[Request, dict[str, str]]:
    headers = {name: request.headers.get(name, "") for name in REQUEST_HEADERS}
    language = getattr(request, "LANGUAGE_CODE", None)
    if language:
        headers["Accept-Language"] = language
    cookie_values = {name: request.COOKIES.get(name_in_browser, "") for name, name_in_browser in COOKIES.items()}
    cookies = SimpleCookie(_header_safe(cookie_values))
    headers["Cookie"] = "; ".join(cookie.OutputString() for cookie in cookies.values())
    if request.method != "POST":
        body = b""
    elif request.content_type == "multipart/form-data":
        # A multipart body cannot be read again after `request.POST`, so it is encoded again. The site has no uploads.
        body, headers["Content-Type"] = request.POST.urlencode().encode(), "application/x-www-form-urlencoded"
    else:
        body = request.body
    if len(body) > BODY_BYTES_MAX:
        raise RequestDataTooBig(f"A request to Orbit's admin site may have at most {BODY_BYTES_MAX} bytes.")
    return Request(str(request.method), f"/{path}", request.GET.urlencode(), body), _header_safe(headers)


def _header_safe(values: dict[str, str]) -> dict[str, str]:
    return {name: value for name, value in values.items() if value and value.isascii() and value.isprintable()}


def browser_response(request: HttpRequest, reply: Reply, prefix: str) -> HttpResponseBase:
    source = reply.response
    headers = {name: source.headers[name] for name in RESPONSE_HEADERS if name in source.headers}
    response: HttpResponseBase
    if reply.body is None:
        # Given the wrong kind of iterator for ASGI or WSGI, Django would read all of it into memory.
        download = _AsyncDownload(source) if isinstance(request, ASGIRequest) else _SyncDownload(source)
        if isinstance(download, _AsyncDownload):
            # This header turns GZipMiddleware off. On Django 6.0, it can compress each chunk of an async stream
            # separately, and browsers keep only the first.
            headers["Content-Encoding"] = "identity"
        response = StreamingHttpResponse(download, status=source.status_code, headers=headers)
    else:
        response = HttpResponse(reply.body, status=source.status_code, headers=headers)
    if source.status_code == 304:
        del response["Content-Type"]  # Django's default would replace the type of the cached file.
    patch_cache_control(response, private=True)  # A shared cache would skip the check of the user's permissions.
    _copy_cookies(request, source, response, prefix)
    return response


def _copy_cookies(request: HttpRequest, source: httpx2.Response, response: HttpResponseBase, prefix: str) -> None:
    for header in source.headers.get_list("Set-Cookie"):
        for name, cookie in SimpleCookie(header).items():
            if name in COOKIES:
                response.set_cookie(
                    COOKIES[name],
                    cookie.value,
                    max_age=int(cookie["max-age"]) if cookie["max-age"].isdecimal() else None,
                    path=quote(prefix) + "/",
                    secure=request.is_secure() or settings.SESSION_COOKIE_SECURE,
                    httponly=True,
                    samesite="Lax",
                )


class _Download:
    """A streamed body. If the server stops sending, the error aborts the response, so that it cannot look complete."""

    def __init__(self, source: httpx2.Response) -> None:
        self._source = source

    def close(self) -> None:
        """Django calls this at the end of the response, even if nothing was read."""
        self._source.close()


class _SyncDownload(_Download):
    def __iter__(self) -> Iterator[bytes]:
        return self._source.iter_bytes()


class _AsyncDownload(_Download):
    async def __aiter__(self) -> AsyncIterator[bytes]:
        chunks = self._source.iter_bytes()
        read = sync_to_async(lambda: next(chunks, None))
        try:
            while (chunk := await read()) is not None:
                yield chunk
        finally:
            await sync_to_async(self.close)()  # Under ASGI, Django does not close a response that the browser abandons.


def browser_origin(request: HttpRequest) -> str:
    """Return the origin of the page that sent the request if the project trusts it, or else the request's own.

    The server needs it for its links and its CSRF check. The rules are those of `CsrfViewMiddleware`.
    """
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
