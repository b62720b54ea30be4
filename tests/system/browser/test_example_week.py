"""The dashboard of an example week shows what is wrong, and links to pages whose tables fit the screen."""

import io
import re
from typing import Any

import pytest
from django.core.cache import cache
from django.core.management import call_command

pytestmark = [pytest.mark.slow, pytest.mark.database]

CUT_OFF = """() => [...document.querySelectorAll("body *")].filter(box => box.querySelector("table")
    && getComputedStyle(box).overflowX != "visible" && box.scrollWidth > box.clientWidth + 1).length"""


@pytest.fixture
def page(browser: Any, request: pytest.FixtureRequest) -> Any:
    request.getfixturevalue("database")
    call_command("orbit_example_week", tasks=2000, stdout=io.StringIO())
    cache.clear()  # The previous test's counts are cached for two seconds.
    return request.getfixturevalue("log_in")("operator")


def test_the_dashboard_shows_problems_and_links_to_pages_without_clipped_tables(page: Any):
    dead_letters = page.inner_text(".orbit-tile:has-text('Dead letters')")
    assert re.search(r"Oldest \d+ \w+ ago, newest", dead_letters)
    assert "days ago" in page.inner_text(".orbit-attention")
    assert re.search(r"\w+, \w+\s+\+\d+ more", dead_letters), "the affected applications are named"
    assert page.inner_text(".orbit-trend .orbit-badge") in ("Improving", "Stable", "Getting worse")

    links = page.eval_on_selector_all("a[href]:not(details a)", "links => links.map(link => link.getAttribute('href'))")
    found = {link.partition("#")[0] for link in links if re.match(r"/admin/(\w+/\w+/|$)|\?", link)}
    found.add("/admin/tasks_app/task/?q=mailbox full")
    assert len(found) > 26
    one_of_each_kind = {re.sub(r"(application|q)=.*", "", link): link for link in sorted(found)}
    for link in one_of_each_kind.values():
        address = f"/admin/{link}" if link.startswith("?") else link
        assert page.goto(address).status == 200, address
        assert page.evaluate(CUT_OFF) == 0, address
