"""The pages of the recipe that streams text, as they are printed, in a real browser."""

import pytest

from tests import recipes
from tests.recipes.conftest import start_recipe  # noqa: F401 - a fixture
from tests.support.programs import program_source

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.postgresql_only("is what the guides address")]
BEGINNING = "Tea is <b>hot</b>."


@pytest.fixture(scope="module")
def shop(start_recipe):  # noqa: F811
    after = {
        "shop/llm.py": program_source(recipes.__file__, "streaming_llm"),
        "settings.py": "MIDDLEWARE += ['django.middleware.csrf.CsrfViewMiddleware']",
    }
    return start_recipe("streaming", after=after)


def test_the_text_grows_once_despite_a_double_click_a_reload_and_a_lost_response(shop, browser, picture):
    with browser.new_context(base_url=shop.url) as context:
        context.add_cookies([{"name": "sessionid", "value": shop.web("log_in('ada')")["sessionid"], "url": shop.url}])
        page = context.new_page()
        page.set_default_timeout(60_000)
        page.goto("/answers/")
        page.get_by_label("Question").fill("How is the tea?")

        page.get_by_role("button", name="Ask").dblclick()
        page.get_by_text(BEGINNING).wait_for()
        page.reload()
        page.get_by_text("Writing").wait_for()
        assert page.inner_text("#text") == BEGINNING
        picture(page, "recipe-streaming-writing")
        browser.allowed_errors.add("ERR_FAILED")
        with page.expect_event("requestfailed"):
            page.route("**/text/", lambda route: route.abort(), times=1)
        (shop.folder / "How is the tea?").touch()

        page.get_by_text("Complete").wait_for()
        assert page.inner_text("#text") == f"{BEGINNING}\nLet it cool."
        assert (shop.folder / "calls.txt").read_text() == "How is the tea?\n"
        picture(page, "recipe-streaming-complete")
