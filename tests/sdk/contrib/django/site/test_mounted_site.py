"""What the mounted site passes between the browser and a node, and what it does if the node fails."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from asgiref.sync import async_to_sync
from django.contrib.auth.models import AnonymousUser, User
from django.http import Http404
from django.test import AsyncRequestFactory, RequestFactory
from django.test.utils import override_script_prefix
from django.urls import include, path, resolve
from httpx2 import RemoteProtocolError

from orbit_sdk.contract.logins import ACCEPTED, HEADER, RESULT_HEADER, Login, Request, Role, verify
from orbit_sdk.contrib.django.server.links import mounted_path
from orbit_sdk.contrib.django.site import nodes
from tests.support.sdk.backend import settings_of
from tests.support.server import free_port

pytestmark = pytest.mark.urls(__name__)
KEY = "k" * 32
PAGE = "/orbit/admin/"
ACCEPTS = [(RESULT_HEADER, ACCEPTED)]
urlpatterns = [
    path("reports/", include("orbit_sdk.contrib.django.urls", namespace="reports"), {"backend": "reports"}),
    path("orbit/", include("orbit_sdk.contrib.django.urls")),
]


class Handler(BaseHTTPRequestHandler):
    def answer(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append(self)
        status, headers = self.server.answers.pop(0) if self.server.answers else (200, ACCEPTS)
        if status is not None:
            self.send_response(status)
            for header in headers:
                self.send_header(*header)
            self.end_headers()
            self.wfile.write(b"from the node")

    do_GET = do_POST = answer


@pytest.fixture
def node(settings, monkeypatch):
    """Gives its `answers` in turn. For a status of None, it closes the connection."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.requests, server.answers, server.urls = [], [], [f"http://127.0.0.1:{server.server_port}"]
        settings.TASKS = settings_of(NODE={"URL": server.urls[0]}, LOGIN_KEY=KEY)
        monkeypatch.setattr(nodes, "node_urls", lambda _: server.urls)
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield server
        server.shutdown()


def ask(address=PAGE, method="GET", *, user=None, factory=RequestFactory, **options):
    request = factory().generic(method, address, **options)
    request.user = user or User(pk=7, username="安", is_superuser=True)
    match = resolve(request.path_info)
    return match.func(request, **match.kwargs)


@pytest.mark.smoke
def test_the_node_gets_a_signed_request_and_none_of_the_projects_secrets(node):
    headers = dict.fromkeys(["Authorization", "X-Forwarded-Prefix", HEADER], "private")
    headers["Cookie"] = "sessionid=private; csrftoken=private; orbit_site_csrftoken=own"

    ask(f"{PAGE}%252e%252e/a%3Fb?q=a+b", "POST", data="x=1", headers=headers, SCRIPT_NAME="/shop")

    (sent,) = node.requests
    assert sent.path == "/admin/%252e%252e/a%3Fb?q=a+b"
    assert sent.headers["Cookie"] == "csrftoken=own" and "private" not in str(sent.headers)
    login, _ = verify(sent.headers[HEADER], Request("POST", "/admin/%2e%2e/a?b", "q=a+b", b"x=1"), [KEY])
    assert login == Login("7", "安", Role.ADMIN, "/shop/orbit", "http://testserver")


def test_the_node_cannot_set_the_projects_cookies(node):
    cookies = [("Set-Cookie", f"{name}=x; Path=/; Domain=example.com") for name in ("sessionid", "cart")]
    node.answers = [(200, [*ACCEPTS, *cookies, ("Clear-Site-Data", '"cookies"')])]

    response = ask(secure=True)

    assert str(response.cookies) == "Set-Cookie: orbit_site_sessionid=x; HttpOnly; Path=/orbit/; SameSite=Lax; Secure"
    assert set(response.headers) == {"Content-Type", "Cache-Control"}


@pytest.mark.parametrize("rest", ["v1/tasks", "admin/../metrics", "static/%2e%2e%2fv1", "admin/..%5cv1", "admin/%0a"])
def test_only_admin_pages_and_static_files_are_reachable(node, rest):
    with pytest.raises(Http404):
        ask(f"/orbit/{rest}")
    assert node.requests == []


def test_inactive_and_anonymous_users_do_not_reach_the_node(node, settings):
    assert ask(user=User(is_superuser=True, is_active=False)).status_code == 403
    settings.LOGIN_URL = "/accounts/login/"
    assert "Set LOGIN_URL" in ask(user=AnonymousUser()).text
    settings.LOGIN_URL = "/enter/"
    assert ask(user=AnonymousUser()).url == f"/enter/?next={PAGE}"
    assert node.requests == []


@pytest.mark.parametrize("is_staff", [False, True])
def test_the_way_back_leads_to_the_root_of_a_project_without_an_admin_site(is_staff):
    user = User(is_staff=is_staff, is_active=False)

    with override_script_prefix("/shop/"):
        assert ask("/reports/project/", user=user).url == "/shop/"
        assert '<a href="/shop/">' in ask(user=user).text


def test_the_browser_can_cache_static_files(node):
    node.answers = [(304, [("ETag", '"1"'), ("Cache-Control", "max-age=60, public")])]

    response = ask("/orbit/static/a.css", headers={"If-None-Match": '"1"'})

    assert node.requests[0].headers["If-None-Match"] == '"1"'
    assert response.status_code == 304
    assert dict(response.headers) == {"ETag": '"1"', "Cache-Control": "max-age=60, private"}


@pytest.mark.parametrize("factory", [RequestFactory, AsyncRequestFactory])
def test_a_download_is_streamed_and_fails_if_it_is_cut_off(node, factory):
    node.answers = [(200, [*ACCEPTS, ("Content-Disposition", "attachment"), ("Content-Length", "1000")])]
    response, chunks = ask(factory=factory), []

    async def read():
        async for chunk in response:
            chunks.append(chunk)

    with pytest.raises(RemoteProtocolError):
        async_to_sync(read)() if factory is AsyncRequestFactory else chunks.extend(response)
    assert b"".join(chunks) == b"from the node"


@pytest.mark.parametrize("failure", [None, 503])
@pytest.mark.parametrize(("method", "count", "text"), [("GET", 2, "from the node"), ("POST", 1, "did not confirm")])
def test_the_next_node_is_tried_unless_a_change_may_have_arrived(node, failure, method, count, text):
    node.urls = [f"http://127.0.0.1:{free_port()}", *node.urls * 2]
    node.answers = [(failure, [])]

    assert text in ask(method=method).text
    assert len(node.requests) == count


@pytest.mark.parametrize(
    ("status", "result", "advice"),
    [(302, "", "Upgrade"), (400, "", "ORBIT_ALLOWED_HOSTS"), (404, "", "role"), (403, "expired", "clocks")],
)
def test_a_refusal_is_explained(node, status, result, advice):
    node.answers = [(status, [(RESULT_HEADER, result)])]

    response = ask()

    assert response.status_code == 503 and advice in response.text


@pytest.mark.parametrize("limit", ["BODY_BYTES_MAX", "RESPONSE_SECONDS"])
def test_a_page_that_is_too_large_or_too_slow_is_given_up(node, monkeypatch, limit):
    monkeypatch.setattr(nodes, limit, 0)

    assert "could not answer" in ask().text


def test_missing_configuration_is_explained(settings):
    settings.TASKS = settings_of()

    assert "set NODE" in ask().text
    assert "not an OrbitBackend" in ask("/reports/admin/").text


def test_each_backend_has_its_own_mount(settings):
    settings.TASKS = {name: settings_of(URL=f"https://{name}.example")["default"] for name in ("a", "reports", "b")}

    assert [mounted_path(alias) for alias in (None, "a", "reports", "b")] == ["/orbit/", "/orbit/", "/reports/", None]
