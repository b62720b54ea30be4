"""No page keeps a person out: axe-core finds nothing serious on any page, in either language, at either width."""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from django.urls import reverse

from tests.admin.world import CASES, World, address, detail, pages, verbs
from tests.browser.conftest import WIDTHS

pytestmark = pytest.mark.slow

SERIOUS = {"serious", "critical"}
PLACES = (
    "admin:index",
    "admin:tasks_app_dead_letters",
    "admin:tasks_app_queue_backlog",
    "admin:tasks_app_fairness",
    "admin:password_change",
)


def _addresses(world: World, *, with_tables: bool) -> Iterator[str]:
    """Every place, three tasks, each form that a verb may have; `with_tables`: every verb, list and one row of each."""
    shown = [world.unknown(), world.failed(), world.ready()]
    asked = CASES if with_tables else {verb.form: name for name, (_, verb) in verbs().items() if name in CASES}.values()
    targets = {name: CASES[name].make(world) for name in asked}
    yield from (reverse(name) for name in PLACES)
    for page in pages() if with_tables else ():
        meta = page.model._meta
        yield reverse(f"admin:{meta.app_label}_{meta.model_name}_changelist")
        row = page.model._default_manager.first()
        if row is not None:
            yield detail(row)
    yield from map(detail, shown)
    yield from (address(name, target) for name, target in targets.items())


def faults(page: Any) -> list[str]:
    """What axe-core calls serious or critical, each with the first element that shows it."""
    axe = pytest.importorskip("axe_playwright_python.sync_playwright", reason="needs the extra `browser`").Axe()
    found = axe.run(page, options={"resultTypes": ["violations"]}).response["violations"]
    return [
        f"{fault['id']}: {fault['help']} ({len(fault['nodes'])}): {fault['nodes'][0]['html'][:200]}"
        for fault in found
        if fault["impact"] in SERIOUS
    ]


# Each language, width and colour once, tables (all drawn alike) in one look. ORBIT_TEST_LONG=1: each with each.
LONG = "ORBIT_TEST_LONG" in os.environ
LOOKS = (
    list(itertools.product(["en", "zh-hans"], WIDTHS, [False, True]))
    if LONG
    else [("en", "desktop", False), ("zh-hans", "phone", True)]
)


@pytest.mark.parametrize(("language", "width", "dark"), LOOKS)
@pytest.mark.parametrize("half", [0, 1])  # so that two processes share the work
@pytest.mark.timeout(900)
def test_no_page_has_a_serious_fault(
    world: World, log_in: Callable[..., Any], language: str, width: str, dark: bool, half: int
):
    page = log_in("admin", language=language, width=width, dark=dark)
    found: dict[str, list[str]] = {}
    for place in list(_addresses(world, with_tables=LONG or language == "en"))[half::2]:
        page.goto(place)
        seen = faults(page)
        if seen:
            found[place] = seen
    assert not found, "\n".join(f"{place}: {one}" for place, many in found.items() for one in many)


@pytest.mark.parametrize("language", ["en", "zh-hans"])
def test_the_login_page_has_no_serious_fault(browser: Any, site_url: str, language: str):
    context = browser.new_context(base_url=site_url, locale="zh-CN" if language == "zh-hans" else "en-GB")
    page = context.new_page()
    page.goto("/admin/login/")
    found = faults(page)
    context.close()
    assert found == []
