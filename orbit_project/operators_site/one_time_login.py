"""Signed, single-use login links for development. They last ten minutes and need debug mode and a local client.

The link contains the time of the account's last login. Using the link changes that time in one conditional update, so a
second use fails.
"""

from typing import Final
from urllib.parse import urlencode

from django.conf import settings
from django.contrib.auth import login
from django.contrib.auth.models import User
from django.core import signing
from django.core.management.base import CommandError
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.urls import reverse
from django.utils import timezone
from django.views.decorators.cache import never_cache
from django.views.decorators.http import require_GET

from tasks_app.api.requests.local_requests import is_local

SECONDS_MAX: Final = 600
SALT: Final = "orbit.one-time-login"
USER_NAME: Final = "operator"


def make_link(base_url: str) -> str:
    """Returns a link that logs in as the first superuser. If there is none, creates one without a password."""
    if not settings.DEBUG:
        raise CommandError("one-time logins are available only on loopback with ORBIT_DEBUG=1")
    user = User.objects.filter(is_superuser=True, is_active=True).order_by("pk").first()
    if user is None:
        user = User.objects.create_superuser(USER_NAME, password=None)
    token = signing.dumps({"user": user.pk, "last_login": _last_login(user)}, salt=SALT)
    return f"{base_url.rstrip('/')}{reverse('one-time-login')}?{urlencode({'token': token})}"


@require_GET
@never_cache
def one_time_login(request: HttpRequest) -> HttpResponse:
    if not settings.DEBUG or not is_local(request):
        raise Http404
    try:
        signed = signing.loads(request.GET.get("token", ""), salt=SALT, max_age=SECONDS_MAX)
    except signing.BadSignature:
        raise Http404 from None
    user = User.objects.filter(pk=signed["user"], is_superuser=True, is_active=True).first()
    if user is None or _last_login(user) != signed["last_login"]:
        raise Http404
    if User.objects.filter(pk=user.pk, last_login=user.last_login).update(last_login=timezone.now()) != 1:
        raise Http404
    login(request, user, backend="django.contrib.auth.backends.ModelBackend")
    return redirect("admin:index")


def _last_login(user: User) -> str:
    return "" if user.last_login is None else user.last_login.isoformat()
