"""Serves Orbit's admin site inside the project: checks the project's user, and passes the request on to a server."""

from collections.abc import Iterable
from pathlib import Path
from urllib.parse import quote

from django.conf import settings
from django.contrib.auth.decorators import login_not_required
from django.core.exceptions import PermissionDenied
from django.db import transaction
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseBase, HttpResponseRedirect
from django.template import Context, Engine
from django.urls import NoReverseMatch, reverse
from django.utils.cache import add_never_cache_headers
from django.utils.timezone import get_current_timezone_name
from django.utils.translation import gettext as _
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.debug import sensitive_post_parameters, sensitive_variables
from django.views.decorators.http import require_http_methods

from orbit_sdk.contrib.django.server.links import has_project_login
lazy from orbit_sdk.contract.logins import Login
lazy from orbit_sdk.contrib.django.site.access import PERMISSIONS, home_url, login_url, refusing_admin_site, role_of
lazy from orbit_sdk.contrib.django.site.forwarding import (
    browser_origin,
    browser_response,
    node_request,
    stripped_prefix,
)
lazy from orbit_sdk.contrib.django.site.nodes import Unavailable, send

# The project may have no Django template engine, or one that does not look into apps.
_TEMPLATES = Engine(dirs=[str(Path(__file__).parents[1] / "templates")], libraries={"i18n": "django.templatetags.i18n"})


@csrf_exempt  # The server checks its own token, and compares the request's origin with the one in `Login`.
@login_not_required  # The view handles anonymous users itself, even if LOGIN_URL leads nowhere.
@sensitive_variables()
@sensitive_post_parameters()
@require_http_methods(["GET", "HEAD", "POST"])
def serve(request: HttpRequest, path: str = "", backend: str | None = None, **captured: object) -> HttpResponseBase:
    """Answer with the server's `/path`. Values that the project's own URL pattern has `captured` are ignored."""
    if not has_project_login() or not hasattr(request, "user"):
        return _point_to_server(request)
    if not request.user.is_authenticated:
        return _ask_to_log_in(request, login_url())
    role, name = role_of(request), str(request.user.get_username())
    if role is None:
        reason = _("You are logged in as %(user)s. Orbit requires an active account with one of these permissions:")
        return _notice(request, 403, _("Access to Orbit denied"), reason % {"user": name}, PERMISSIONS.values())
    # The project's admin site may ask more of its staff, such as a second factor.
    if (admin_site := refusing_admin_site(request)) is not None:
        return _ask_to_log_in(request, _login_url_of(request, admin_site.name))
    address = stripped_prefix(request) + request.path  # as the browser sees it
    if not path:
        return HttpResponseRedirect(quote(address) + "admin/")
    # `path` is appended to the server's URL. Refuse anything that could be normalized into a different path there.
    has_dot_segment = not {".", ".."}.isdisjoint(path.split("/"))
    if not path.isprintable() or "\\" in path or has_dot_segment:
        raise Http404
    prefix = address.removesuffix(path).rstrip("/")  # the mount, such as /orbit
    time_zone = get_current_timezone_name() if settings.TIME_ZONE else "UTC"
    login = Login(str(request.user.pk), name, role, prefix, browser_origin(request), time_zone)
    try:
        forwarded, headers = node_request(request, path)
        reply = send(backend, login, forwarded, headers)
        return browser_response(request, reply, prefix)
    except Unavailable as error:
        return _notice(request, error.status, _("Orbit is unavailable"), error.reason, [error.detail])


# Under ATOMIC_REQUESTS, a transaction would stay open while the server works, and could block writers on SQLite.
for _alias in settings.DATABASES:
    transaction.non_atomic_requests(using=_alias)(serve)


@login_not_required
def leave(request: HttpRequest, **captured: object) -> HttpResponse:
    """Redirect to the project. The server's pages link here, because it does not know the project's URLs."""
    return HttpResponseRedirect(home_url(request))


def _point_to_server(request: HttpRequest) -> HttpResponse:
    # Anyone can open this page, so it does not show the server's address.
    reason = _(
        "This page needs django.contrib.auth and its AuthenticationMiddleware. Without them, open /admin/ on Orbit's "
        "server. With NODE, the worker prints that address when it starts, and this command creates a user:"
    )
    command = "python manage.py orbit_server createsuperuser"
    return _notice(request, 403, _("Log in on Orbit's server"), reason, [command])


def _login_url_of(request: HttpRequest, site_name: str) -> str:
    try:
        return reverse("admin:login", urlconf=getattr(request, "urlconf", None), current_app=site_name)
    except NoReverseMatch:
        raise PermissionDenied("The project's admin site does not admit this user.") from None


def _ask_to_log_in(request: HttpRequest, url: str | None) -> HttpResponse:
    from django.contrib.auth.views import redirect_to_login  # It imports models, which need their app installed.

    if url:
        return redirect_to_login(quote(stripped_prefix(request)) + request.get_full_path(), url)
    reason = _("You are not logged in. Set LOGIN_URL to the project's login page.")
    return _notice(request, 403, _("Access to Orbit denied"), reason)


def _notice(request: HttpRequest, status: int, title: str, reason: str, details: Iterable[str] = ()) -> HttpResponse:
    context = Context({"title": title, "reason": reason, "details": details, "home": home_url(request)})
    response = HttpResponse(_TEMPLATES.get_template("orbit_outbox/notice.html").render(context), status=status)
    response["Content-Security-Policy"] = "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'"
    add_never_cache_headers(response)
    return response
