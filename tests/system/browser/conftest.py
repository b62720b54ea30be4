"""A real browser on the operators' site. Left out, with its reason, where playwright or Chromium is not installed."""

import importlib.util
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from django.conf import settings
from django.contrib.auth.models import Group, User
from django.core.cache import cache
from django.test import Client
from pytest_django.live_server_helper import LiveServer

from tests.system.browser.watched_browser import DESKTOP_WIDTH, WatchedBrowser
from tests.tasks_app.admin.world import World
from tests.tasks_app.factories import Tenant
from tools.suite.preparation import chromium

CHROMIUM = chromium()
FLAGS = [
    *("--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-dev-shm-usage"),
    *("--disable-background-networking", "--disable-component-update", "--disable-sync"),
    "--font-render-hinting=none",  # the headless shell then lays text out as the full browser does
]
WIDTHS = {"desktop": (DESKTOP_WIDTH, 900), "phone": (390, 844)}
PASSWORD = "a long enough password"  # noqa: S105
WAIT_MS = 20_000


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    here = Path(__file__).parent
    missing = "chromium is not installed" if CHROMIUM is None else None
    if importlib.util.find_spec("playwright") is None:
        missing = "playwright is not installed (pip install of the extra `browser`)"
    for item in items:
        if here not in item.path.parents:
            continue
        item.add_marker("browser")
        if missing is not None:
            item.add_marker(pytest.mark.skip(reason=missing))


# Not for longer than these tests: with Playwright's loop in the thread, no other test can run one of its own.
@pytest.fixture(scope="package")
def chromium_process() -> Iterator[Any]:
    from playwright.sync_api import sync_playwright

    # Playwright keeps a loop in this thread, and Django then takes every query here for one from a coroutine.
    with pytest.MonkeyPatch.context() as patch, sync_playwright() as playwright:
        patch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "true")
        opened = playwright.chromium.launch(executable_path=CHROMIUM, args=FLAGS)
        yield opened
        opened.close()


@pytest.fixture
def browser(chromium_process: Any) -> Iterator[WatchedBrowser]:
    """Fails the test if any of its pages had an error in a script or the console, or an unexpected banner."""
    watched = WatchedBrowser(chromium_process)
    yield watched
    assert watched.faults == set()


@pytest.fixture
def site_url(database: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.setattr("orbit_project.wsgi._set_up_process", lambda: None)  # its thread would outlive the test
    server = LiveServer("127.0.0.1")
    yield server.url
    server.stop()


@pytest.fixture
def world(tenant: Tenant) -> World:
    cache.clear()
    return World(tenant)


def overflow(page: Any) -> int:
    """How many pixels the page is wider than the window."""
    return int(page.evaluate("document.documentElement.scrollWidth - document.documentElement.clientWidth"))


def clipped(page: Any, selector: str) -> list[str]:
    """The texts of the matching elements whose content is wider or taller than their box."""
    is_clipped = "box.scrollWidth > box.clientWidth + 1 || box.scrollHeight > box.clientHeight + 1"
    script = f"boxes => boxes.filter(box => {is_clipped}).map(box => box.innerText)"
    assert page.locator(selector).count()
    return list(page.eval_on_selector_all(selector, script))


def enter(page: Any, username: str, password: str) -> None:
    page.goto("/admin/")
    page.fill("input[name=username]", username)
    page.fill("input[name=password]", password)
    page.click("button[type=submit]")
    page.wait_for_selector("#orbit-needs")


@pytest.fixture
def log_in(browser: Any, site_url: str) -> Iterator[Callable[..., Any]]:
    """`log_in("operator", address)`: that page as a member of the group sees it; `by_form`: through the login form.

    The form costs two pages more, and is the same for everybody.
    """
    contexts: list[Any] = []
    users: list[int] = []

    def start(
        group: str,
        at: str = "/admin/",
        *,
        width: str = "desktop",
        language: str = "en",
        dark: bool = False,
        by_form: bool = False,
    ) -> Any:
        user = User.objects.create_user(f"{group}-{len(users)}", password=PASSWORD, is_staff=True)
        user.groups.add(Group.objects.get(name=group))
        users.append(user.pk)
        across, down = WIDTHS[width]
        context = browser.new_context(
            base_url=site_url,
            viewport={"width": across, "height": down},
            locale="zh-CN" if language == "zh-hans" else "en-GB",
            color_scheme="dark" if dark else "light",
        )
        contexts.append(context)
        page = context.new_page()
        page.set_default_timeout(WAIT_MS)
        page.faults = []
        page.on("pageerror", lambda error: page.faults.append(str(error)))
        page.on("response", lambda got: page.faults.append(f"{got.status} {got.url}") if got.status >= 400 else None)
        page.on("console", lambda said: page.faults.append(said.text) if said.type == "error" else None)
        if by_form:
            enter(page, user.username, PASSWORD)
        else:
            client = Client()
            client.force_login(user)
            session = client.cookies[settings.SESSION_COOKIE_NAME].value
            context.add_cookies([{"name": settings.SESSION_COOKIE_NAME, "value": session, "url": site_url}])
            page.goto(at)
        return page

    yield start
    for context in contexts:
        context.close()
    User.objects.filter(pk__in=users).delete()


@pytest.fixture
def picture() -> Callable[[Any, str], None]:
    """Keeps what a page looks like in the directory that ORBIT_TEST_PICTURES names, for people; else does nothing."""
    folder = os.environ.get("ORBIT_TEST_PICTURES")

    def take(page: Any, name: str) -> None:
        if folder is not None:
            page.screenshot(path=str(Path(folder) / f"{name}.png"), full_page=True)

    return take
