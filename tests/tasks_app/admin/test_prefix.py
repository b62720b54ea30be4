"""The site under a path prefix. A node and the WSGI application pass a trusted proxy's prefix as `SCRIPT_NAME`."""

import base64
import html
import json
import re
from collections.abc import Callable
from urllib.parse import parse_qs, urljoin, urlsplit

import pytest
from django.contrib.auth.models import User
from django.test import Client
from django.urls import resolve

from tasks_app.models import BulkVerb
from tests.support.admin.bulk import confirm, confirmation
from tests.tasks_app.admin.world import CASES, START, World, address, pages, send, text, url

PREFIX = "/tools/orbit"
LINK = re.compile(r'\s(?:href|src|action|formaction|hx-get)="([^"]*)"')
QUOTED_PATH = re.compile(r"""[=(:]\s*["'`](/[a-z][^"'`\s]*)""")  # in any attribute, and in scripts
CSS_URL = re.compile(r"""url\(["']?([^"')]+)""")


@pytest.fixture
def proxied(administrator: Client) -> Client:
    """The session of `administrator`, under the prefix."""
    client = Client(SCRIPT_NAME=PREFIX)
    client.cookies["orbit_sessionid"] = administrator.cookies["orbit_node_sessionid"].value
    return client


def urls_in(response) -> list[str]:
    if "Location" in response:
        return [response["Location"], *parse_qs(urlsplit(response["Location"]).query).get("next", [])]
    content, kind = response.getvalue().decode(errors="replace"), response["Content-Type"]
    if "html" in kind:
        return [html.unescape(found) for found in LINK.findall(content) + QUOTED_PATH.findall(content)]
    if "css" in kind:
        return CSS_URL.findall(re.sub(r'url\("data:[^"]*"', "", content))
    is_own_script = response.request["PATH_INFO"].startswith(("/static/orbit/", "/docs/"))
    return QUOTED_PATH.findall(content) if is_own_script else []


def kind_of(target: str) -> str:
    """Pages that differ only in their object or filters are of one kind."""
    path = urlsplit(target).path
    return resolve(path).route if path.startswith("/admin/") else target


def crawl(client: Client, starts: list[str]) -> set[str]:
    """Opens `starts` and one page of every other kind that they lead to. Fails if any URL leaves the prefix."""
    pending, kinds = list(starts), {kind_of(start) for start in starts}
    while pending:
        page = pending.pop()
        response = client.get(page)
        assert response.status_code in (200, 302, 405), page
        for found in urls_in(response):
            if found.startswith("data:"):
                continue
            absolute = urljoin(PREFIX + page, found).partition("#")[0]
            assert absolute.startswith(f"{PREFIX}/"), f"{page} leads to {found}"
            target = absolute.removeprefix(PREFIX)
            if kind_of(target) not in kinds:
                kinds.add(kind_of(target))
                pending.append(target)
    return kinds


def test_no_url_leaves_the_prefix(world: World, administrator: Client, proxied: Client):
    User.objects.update(is_superuser=True)
    world.unknown(), world.plan(), world.webhook(), world.worker_session(), world.fairness_key(), world.handler()
    confirm(BulkVerb.REPLAY, world.failed_with_a_queued_child())
    world.ready(resource_key="k")
    text(administrator.get(START))  # anything that is cached has no prefix
    lists = [page.address("changelist") for page in pages()]

    kinds = crawl(proxied, ["/", "/admin", "/docs/", confirmation(), *lists])

    assert {kind_of(url("task_change", "1")), kind_of(url("unknown")), "/static/orbit/admin.js"} <= kinds
    assert any(kind.endswith(".woff2") for kind in kinds)
    assert PREFIX not in text(administrator.get(START))


def test_the_login_page_stays_under_the_prefix(database: None):
    assert "admin/login/" in crawl(Client(SCRIPT_NAME=PREFIX), [START])


@pytest.mark.parametrize("name", ["task.replay", "task.retry", "task.reconcile", "plan.edit", "webhook.remove"])
def test_an_action_and_its_message_stay_under_the_prefix(world: World, proxied: Client, name: str):
    target = CASES[name].make(world)
    form = proxied.get(address(name, target))
    sent = send(proxied, name, target)
    result = proxied.get(sent["Location"].removeprefix(PREFIX))

    assert list(result.context["messages"])
    paths = [found for response in (form, sent, result) for found in urls_in(response) if found.startswith("/")]
    assert [path for path in paths if not path.startswith(f"{PREFIX}/")] == []


def test_cached_search_results_keep_to_their_prefix(administrator: Client, proxied: Client):
    search = "/admin/search/?extended=1&s=queue"
    assert PREFIX + url("queue_changelist") in text(proxied.get(search))
    assert PREFIX not in text(administrator.get(search))


def test_a_credentials_file_has_the_prefix(world: World, proxied: Client):
    page = text(send(proxied, "namespace.issue-credential", world.namespace()))
    (saved,) = re.findall(r'data:application/json;base64,([^"]+)', page)
    assert json.loads(base64.b64decode(saved))["url"] == f"http://testserver{PREFIX}"


def test_the_language_switch_needs_no_referer(proxied: Client):
    response = proxied.post("/admin/i18n/setlang/", {"language": "zh-hans"})
    assert response["Location"] == f"{PREFIX}/"
    assert {name: one["path"] for name, one in response.cookies.items()} == {"orbit_django_language": f"{PREFIX}/"}


def test_the_cookies_of_the_hosts_other_site_are_ignored(client_of: Callable[..., Client]):
    response = client_of("admin", SCRIPT_NAME=PREFIX).get(START)
    assert response["Location"] == f"{PREFIX}/admin/login/?next={PREFIX}/admin/"
    assert not response.cookies


def test_the_api_names_its_prefix(world: World):
    client = Client(SCRIPT_NAME=PREFIX, headers={"Authorization": f"Bearer {world.tenant.token}"})
    created = client.post("/v1/queues", {"name": "mail"}, "application/json")
    assert created["Location"].startswith(f"{PREFIX}/v1/queues/")
    document = client.get("/v1/openapi.json")
    assert document.json()["servers"][0]["url"] == PREFIX
    assert "X-Forwarded-Prefix" in document["Vary"]
    assert client.get("/v1/queues", headers={"Host": "other.example"}).json()["error"]["code"] == "INVALID_ARGUMENT"


def test_without_a_prefix_the_cookies_of_a_project_on_another_port_are_left_alone(world: World, administrator: Client):
    theirs = {"sessionid": "s" * 32, "csrftoken": "c", "messages": "unread", "django_language": "zh-hans"}
    stranger = Client()
    for client in (stranger, administrator):
        client.cookies.load(theirs)
        client.get(START, follow=True)
        client.post("/admin/i18n/setlang/", {"language": "en"})
        if client is administrator:
            send(client, "queue.pause", world.queue())
            client.post("/admin/logout/")

        assert {name: client.cookies[name].value for name in theirs} == theirs
