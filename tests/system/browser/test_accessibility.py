"""Every page fits the window, throws nothing, and has no fault that axe-core calls serious: in every look."""

import itertools
import os
import re
from collections.abc import Iterator
from typing import Any

import pytest
from django.urls import reverse

from tests.support.admin.accessibility import MENU, faults
from tests.system.browser.conftest import WIDTHS, overflow
from tests.tasks_app.admin.world import CASES, START, TASKS, World, address, detail, pages, url
from tests.tasks_app.factories import make_tenant, step

pytestmark = pytest.mark.slow

# Each language, width and colour once. ORBIT_TEST_LONG=1: each with each, and no page is left out as a repetition.
LONG = "ORBIT_TEST_LONG" in os.environ
LOOKS = (
    list(itertools.product(["en", "zh-hans"], WIDTHS, [False, True]))
    if LONG
    else [("en", "desktop", False), ("zh-hans", "phone", True)]
)


def places(world: World) -> dict[str, str]:
    """The pages that have a layout of their own, by the name of their picture."""
    step(world.started(), "charge the card", result='"p-6"')
    misinformed, unknown, failed, half_done = world.misinformed(), world.unknown(), world.failed(), world.half_done()
    return {
        "start": START,
        "unknown": f"{TASKS}?attention=UNKNOWN",
        "incidents": url("unknown"),
        "resolve": url("resolve"),
        "task": detail(unknown),
        "reconcile": address("task.reconcile", unknown),
        "half-done": detail(half_done),
        "decide": address("task.decide", half_done),
        "correct": address("task.correct", misinformed),
        "nothing": f"{TASKS}?q=4711",
        "dead-letters": url("dead_letters"),
        "dead-letter": detail(failed),
        "waiting": detail(world.ready(priority=3, fairness_key="customer:7")),
        "functions": url("functions"),
        "backlog": url("queue_backlog"),
        "fairness": url("fairness"),
        "queue": detail(world.queue()),
        "key": detail(world.fairness_key(paused=True)),
        "plan": detail(world.plan()),
        "credential": detail(world.credential()),
        "audit": url("auditentry_changelist"),
        "password": reverse("admin:password_change"),
    }


def generated_pages(*, with_tables: bool) -> Iterator[str]:
    """Every action; `with_tables`: every list too, and one row of each."""
    yield from (address(name, case.make(World(make_tenant()))) for name, case in CASES.items())
    for page in pages() if with_tables else ():
        yield page.address("changelist")
        yield from map(detail, page.model._default_manager.all()[:1])


def kinds_of_elements(html: str) -> set[tuple[Any, ...]]:
    """What axe-core can judge of each element: tag, type, classes, the names of its attributes, and if it is empty."""
    return {
        (
            tag,
            *re.findall(r'\s((?:type|role)="\w+"|[\w:@.-]+(?==))', attributes),
            *re.sub(
                r"\b(field|column|model|app)-\w+", "", "".join(re.findall(r'\sclass="([^"]*)', attributes))
            ).split(),
            bool(end),
        )
        for tag, attributes, end in re.findall(r'<(\w+)((?:"[^"]*"|[^">])*)>(\s*</)?', html)
    }


@pytest.mark.parametrize(("language", "width", "dark"), LOOKS)
@pytest.mark.timeout(900)
def test_no_page_has_a_fault(world: World, log_in, picture, language: str, width: str, dark: bool):
    named = places(world)
    page = log_in("admin", language=language, width=width, dark=dark)
    found, seen = {}, set()
    for name, place in named.items():
        seen |= kinds_of_elements(page.goto(place).text())
        picture(page, f"{name}-{width}-{language}")
        assert overflow(page) <= 0, f"{name} is wider than the window"
        found[name] = faults(page) if name == "start" else faults(page, MENU)
    # The others are made from the same templates: one is examined only if it has a new kind of element.
    for place in generated_pages(with_tables=LONG or language == "en"):
        kinds = kinds_of_elements(page.request.get(place, fail_on_status_code=True).text())
        if LONG or not kinds <= seen:
            seen |= kinds
            page.goto(place)
            found[place] = faults(page, MENU)
    assert page.faults == []
    assert {place: some for place, some in found.items() if some} == {}


@pytest.mark.parametrize("locale", ["en-GB", "zh-CN"])
def test_the_login_page_has_no_serious_fault(browser: Any, site_url: str, locale: str):
    with browser.new_context(base_url=site_url, locale=locale) as context:
        page = context.new_page()
        page.goto("/admin/login/")
        assert faults(page) == []
