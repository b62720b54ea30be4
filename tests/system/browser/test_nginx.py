"""A node under a path prefix behind nginx, configured as in the deployment guide."""

import os
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from django.contrib.auth.hashers import Argon2PasswordHasher, make_password
from django.contrib.auth.models import User
from websockets.sync.client import connect

from tests.support.certificates import CertificateAuthority, IssuedCertificate
from tests.support.doc_examples import blocks
from tests.support.nginx import needs_nginx, running_nginx
from tests.support.ports import free_port
from tests.support.server import ServerProcess
from tests.support.worker_sockets import PATH, SUBPROTOCOL
from tests.system.browser.conftest import PASSWORD
from tests.tasks_app.admin.world import World, detail, task

pytestmark = [pytest.mark.slow, needs_nginx]

SITE = """
server {{
    listen 127.0.0.1:{port} ssl;
    ssl_certificate {tls.certificate};
    ssl_certificate_key {tls.key};
    location / {{ return 404; }}
    {location}
}}
"""
PROJECT_COOKIES = {"sessionid": "s" * 32, "csrftoken": "c" * 32, "messages": "unread", "django_language": "zh-hans"}


@pytest.fixture
def tls(tmp_path: Path) -> IssuedCertificate:
    return CertificateAuthority(tmp_path).issue("127.0.0.1")


@pytest.fixture
def origin(world: World, tls: IssuedCertificate, tmp_path: Path) -> Iterator[str]:
    (location,) = blocks("server/deployment.md", "nginx")
    with ServerProcess(os.environ["ORBIT_DATABASE_URL"], ORBIT_TRUSTED_PROXIES="127.0.0.1") as node:
        port = free_port()
        assert "http://127.0.0.1:8080" in location
        site = SITE.format(port=port, tls=tls, location=location.replace(":8080", f":{node.port}"))
        with running_nginx(tmp_path, site):
            yield f"https://127.0.0.1:{port}"


@pytest.fixture
def failed(world: World):
    return world.failed()


def open_user_menu(page: Any) -> None:
    page.wait_for_load_state()
    page.locator("#nav-sidebar").get_by_text("unfold_more").click()  # the icon beside the name


def test_operators_and_workers_use_orbit_under_a_prefix(world: World, failed, browser: Any, origin: str, tls, picture):
    hashed = make_password(PASSWORD, hasher=Argon2PasswordHasher())  # the node lacks the tests' fast hasher
    User.objects.create(username="ann", password=hashed, is_staff=True, is_superuser=True)
    site, faults = f"{origin}/orbit", []
    with browser.new_context(ignore_https_errors=True, locale="en-GB") as context:
        context.add_cookies([{"name": name, "value": value, "url": origin} for name, value in PROJECT_COOKIES.items()])
        page = context.new_page()
        page.on("response", lambda got: faults.append(f"{got.status} {got.url}") if got.status >= 400 else None)

        page.goto(site + detail(failed))
        page.fill("input[name=username]", "ann")
        page.fill("input[name=password]", PASSWORD)
        page.click("button[type=submit]")
        page.wait_for_url(site + detail(failed))
        page.get_by_role("link", name="Edit and replay").click()
        page.fill("textarea[name=payload]", "[1]")
        page.fill("textarea[name=reason]", "The payload was wrong")
        page.get_by_role("button", name="Edit and replay").click()
        page.wait_for_selector("text=The task was replayed")
        assert task(task(failed.pk).replayed_as).payload == "[1]"

        page.goto(f"{site}/admin/password_change/")  # a page that never refreshes itself
        open_user_menu(page)
        page.click("form:has(input[value=zh-hans]) button")
        page.wait_for_selector("html[lang=zh-hans]")
        assert page.url == f"{site}/admin/password_change/"
        open_user_menu(page)
        picture(page, "under-a-prefix")
        page.click("form[action$='/logout/'] button")
        page.wait_for_url(f"{site}/admin/logout/")
        page.goto(site)
        assert page.url == f"{site}/admin/login/?next=/orbit/admin/"

        assert {cookie["name"]: cookie["value"] for cookie in context.cookies(origin)} == PROJECT_COOKIES
        assert faults == []

    with connect(
        site.replace("https", "wss") + PATH,
        ssl=ssl.create_default_context(cafile=tls.authority),
        subprotocols=[SUBPROTOCOL],
        additional_headers={"Authorization": f"Bearer {world.tenant.token}"},
        proxy=None,
        open_timeout=60,
    ) as worker:
        assert worker.subprotocol == SUBPROTOCOL
