"""The mounted site with the node's real pages, behind the proxies and middleware with which Django's admin works."""

import re
import zlib
from dataclasses import replace

import httpx2
import pytest
from asgiref.sync import async_to_sync
from django.contrib.auth.models import User
from django.http import HttpResponse
from django.middleware.csrf import get_token
from django.test import AsyncClient, Client, override_settings
from django.test.utils import override_script_prefix
from django.urls import get_script_prefix, get_urlconf, include, path, set_urlconf

from orbit_project import settings as server
from orbit_project.config.setting_values import LoginKey
from tasks_app.models import Application
from tests.support.sdk.backend import settings_of

pytestmark = pytest.mark.urls(__name__)
KEY, SHOP = "k" * 32, "https://shop.example.com"
urlpatterns = [
    path("own/", lambda request: HttpResponse(get_token(request))),
    path("orbit/", include("orbit_sdk.contrib.django.urls")),
]


class Browser:
    def __init__(self, client: Client | AsyncClient) -> None:
        self.cookies = client.cookies
        self.node_prefix = ""
        wrap = async_to_sync if isinstance(client, AsyncClient) else lambda method: method
        self.get, self.post = wrap(client.get), wrap(client.post)

    def form(self) -> dict[str, str]:
        token = re.findall(r'csrfmiddlewaretoken" value="(\w+)', self.get("/orbit/admin/tasks_app/queue/").text)[0]
        return {"csrfmiddlewaretoken": token, "language": "en"}

    def ask_node(self, request: httpx2.Request) -> httpx2.Response:
        """Runs the node's pages in this process, with the node's settings."""
        own = {"ROOT_URLCONF": server.ROOT_URLCONF, "MIDDLEWARE": server.MIDDLEWARE, "FORCE_SCRIPT_NAME": None}
        node, urlconf = Client(enforce_csrf_checks=True, SCRIPT_NAME=self.node_prefix), get_urlconf()
        with (
            override_settings(**own, CSRF_USE_SESSIONS=False, CSRF_TRUSTED_ORIGINS=[]),
            override_script_prefix(get_script_prefix()),
        ):
            answer = node.generic(request.method, request.url.path, request.content, headers=dict(request.headers))
            chunks = list(answer)
        set_urlconf(urlconf)
        cookies = [("Set-Cookie", cookie.OutputString()) for cookie in answer.cookies.values()]
        return httpx2.Response(answer.status_code, headers=[*answer.items(), *cookies], content=iter(chunks))


@pytest.fixture(params=[Client, AsyncClient])
def browser(request, tenant, settings, monkeypatch):
    name = Application.objects.get(pk=tenant.application_id).name
    settings.ORBIT = replace(settings.ORBIT, login_keys=(LoginKey(name, KEY),))
    settings.TASKS = settings_of(NODE={"URL": "http://127.0.0.1"}, LOGIN_KEY=KEY)
    settings.ALLOWED_HOSTS = ["*"]
    settings.CSRF_USE_SESSIONS = True
    settings.CSRF_TRUSTED_ORIGINS = [SHOP, "https://*.shops.example"]
    settings.MIDDLEWARE = [
        "django.middleware.cache.UpdateCacheMiddleware",
        "django.middleware.gzip.GZipMiddleware",
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.middleware.http.ConditionalGetMiddleware",
        "django.middleware.csrf.CsrfViewMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
    ]
    client, user = request.param(enforce_csrf_checks=True), User.objects.create_superuser(name)
    client.force_login(user)
    browser = Browser(client)
    monkeypatch.setattr(httpx2.HTTPTransport, "handle_request", staticmethod(browser.ask_node))
    yield browser
    user.delete()


def test_a_form_is_accepted_from_the_same_origins_as_the_projects_own(browser: Browser, settings):
    settings.SESSION_COOKIE_DOMAIN = ".testserver"
    own, form = {"csrfmiddlewaretoken": browser.get("/own/").text}, browser.form()
    origins = [SHOP, "https://a.shops.example", "http://testserver", "https://testserver", "https://a.testserver"]
    origins += [f"{SHOP}.test", f"{SHOP}:8443", "http://a.shops.example", "https://ashops.example", "null", "https://["]
    cases = [{}, *({"Origin": one} for one in origins), *({"Referer": f"{one}/orbit/"} for one in origins)]

    for secure in (False, True):
        for headers in cases:
            is_refused = browser.post("/own/", own, headers=headers, secure=secure).status_code == 403
            response = browser.post("/orbit/admin/i18n/setlang/", form, headers=headers, secure=secure)
            assert response.status_code == (403 if is_refused else 302), (secure, headers)
    assert browser.post("/orbit/admin/i18n/setlang/", own, headers={"Origin": SHOP}).status_code == 403


@pytest.mark.parametrize("node_prefix", ["", "/node"])
def test_a_form_returns_to_its_page_also_if_the_node_has_a_prefix(browser: Browser, node_prefix: str):
    browser.node_prefix, page = node_prefix, "/orbit/admin/tasks_app/queue/?q=a"
    headers = {"Origin": "http://testserver", "Referer": f"http://testserver{page}"}

    assert browser.post("/orbit/admin/i18n/setlang/", browser.form(), headers=headers)["Location"] == page


def test_cookies_are_secure_if_the_projects_are(browser: Browser, settings):
    settings.SESSION_COOKIE_SECURE = True

    browser.form()

    assert browser.cookies["orbit_site_csrftoken"]["secure"]


def test_links_have_the_prefix_that_a_proxy_strips(browser: Browser, settings):
    settings.FORCE_SCRIPT_NAME, settings.LOGIN_URL = "/shop", "/shop/enter/"

    with override_script_prefix("/shop"):
        assert browser.get("/orbit/")["Location"] == "/shop/orbit/admin/"
        assert set(re.findall(r'(?:href|src)="(/\w+/\w+)', browser.get("/orbit/admin/").text)) == {"/shop/orbit"}
        del browser.cookies[settings.SESSION_COOKIE_NAME]
        assert browser.get("/orbit/admin/?a=1")["Location"] == "/shop/enter/?next=/shop/orbit/admin/%3Fa%3D1"


def test_a_download_is_complete_with_gzip_middleware(browser: Browser):
    response = browser.get("/orbit/admin/tasks_app/auditentry/export/csv/", headers={"Accept-Encoding": "gzip"})

    async def read() -> bytes:
        return b"".join([chunk async for chunk in response])

    body = async_to_sync(read)() if response.is_async else response.getvalue()
    if response["Content-Encoding"] == "gzip":
        body = zlib.decompressobj(31).decompress(body)  # Like a browser, this stops after the first gzip member.
    assert len(body.splitlines()) > 1
