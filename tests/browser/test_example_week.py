"""Somebody who has never seen the site finds out what is wrong, on an example week.

The week is a small one of its own, or that of a running node: ORBIT_TEST_SITE=http://USER:PASSWORD@HOST:PORT. There the
node's time for every page is looked at as well.
"""

import io
import os
import re
from collections.abc import Iterator
from typing import Any
from urllib.parse import unquote, urlsplit

import pytest
from django.core.cache import cache
from django.core.management import call_command

from tests.browser.conftest import WAIT_MS, WIDTHS, enter

pytestmark = [pytest.mark.slow, pytest.mark.database]

SITE = os.environ.get("ORBIT_TEST_SITE")
SERVER_MS_MAX = 300
LOOKS = 2  # the quickest counts: it is the page that is looked at, not what else the machine does
SEARCHES = ("mailbox full", "purple elephants", "MAILBOX_FULL", "mail.send", "nobody.knows")
CUT_OFF = """() => [...document.querySelectorAll("body *")].filter(box => box.querySelector("table")
    && getComputedStyle(box).overflowX != "visible" && box.scrollWidth > box.clientWidth + 1).length"""


@pytest.fixture
def page(browser: Any, request: pytest.FixtureRequest) -> Iterator[Any]:
    if SITE is None:
        request.getfixturevalue("database")
        call_command("orbit_example_week", tasks=2000, stdout=io.StringIO())
        cache.clear()  # what the test before saw is kept for two seconds
        yield request.getfixturevalue("log_in")("operator")
        return
    site = urlsplit(SITE)
    across, down = WIDTHS["desktop"]
    context = browser.new_context(
        base_url=f"{site.scheme}://{site.hostname}:{site.port}", viewport={"width": across, "height": down}
    )
    opened = context.new_page()
    opened.set_default_timeout(WAIT_MS)
    enter(opened, unquote(site.username or ""), unquote(site.password or ""))
    yield opened
    context.close()


def test_the_first_page_says_what_is_wrong_and_leads_to_pages_that_are_whole_and_quick(page: Any):
    dead_letters = page.inner_text(".orbit-tile:has-text('Dead letters')")
    assert re.search(r"Oldest \d+ \w+ ago, newest", dead_letters)
    assert "days ago" in page.inner_text(".orbit-attention")
    assert re.search(r"\w+, \w+\s+\+\d+ more", dead_letters), "the affected applications are named"
    assert page.inner_text(".orbit-trend .orbit-badge") in ("Improving", "Stable", "Getting worse")

    links = page.eval_on_selector_all("a[href]:not(details a)", "links => links.map(link => link.getAttribute('href'))")
    found = {link.partition("#")[0] for link in links if re.match(r"/admin/(\w+/\w+/|$)|\?", link)}
    found |= {f"/admin/tasks_app/task/?q={words}" for words in SEARCHES}
    assert len(found) > 30
    if SITE is None:  # only time tells one application's page from another's, or one search from another
        found = set({re.sub(r"(application|q)=.*", "", link): link for link in sorted(found)}.values())
    slow = {}
    for link in sorted(found):
        address = f"/admin/{link}" if link.startswith("?") else link
        milliseconds = _server_ms(page, address)
        if milliseconds > SERVER_MS_MAX:
            slow[address] = milliseconds
        assert page.evaluate(CUT_OFF) == 0, address
    assert slow == {} or SITE is None


def _server_ms(page: Any, address: str) -> float:
    """From the last byte of the request to the first one of the answer."""
    times = []
    for more in reversed(range(1 if SITE is None else LOOKS)):
        response = page.goto(address, wait_until="commit" if more else "load")
        assert response.status == 200, address
        timing = response.request.timing
        times.append(timing["responseStart"] - timing["requestStart"])
    return min(times)
