"""The recipe that streams text to a browser. `tests/system/browser` runs its script."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import httpx2
import pytest

from tests.support.programs import program_source
from tests.support.sdk.node_project import SECONDS

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.postgresql_only("is what the guides address")]
WRITING = {"text": "Tea is <b>hot</b>.", "status": "Writing"}
INTERRUPTED = WRITING | {"status": "Interrupted"}
COMPLETE = {"text": "Tea is <b>hot</b>.\nLet it cool.", "status": "Complete"}


@pytest.fixture(scope="module")
def shop(start_recipe):
    return start_recipe("streaming", before={"shop/llm.py": program_source(__file__, "streaming_llm")})


def visit(shop, user):
    return httpx2.Client(base_url=shop.url, cookies=shop.web(f"log_in({user!r})"), trust_env=False, timeout=60)


@pytest.fixture
def ada(shop):
    with visit(shop, "ada") as client:
        yield client


def ask(client, question):
    """Submit the same form each time, and return the address of the answer."""
    return client.post("/answers/", data={"form_id": "1", "question": question}).headers["Location"]


def wait_for_text(shop, client, address, expected):
    shop.wait_until(lambda: client.get(f"{address}text/").json() == expected)


def paid_calls(shop, question):
    return (shop.folder / "calls.txt").read_text().splitlines().count(question)


def test_a_double_click_a_reload_and_a_deploy_make_one_call_and_one_text(shop, ada):
    with ThreadPoolExecutor() as pool:
        (address,) = set(pool.map(ask, [ada, ada], ["deploy", "deploy"]))
    wait_for_text(shop, ada, address, WRITING)
    assert ada.get(address).text.count("Tea is &lt;b&gt;hot") == 1

    old = shop.instance
    old.process.terminate()
    shop.wait_until(lambda: "draining: 1 running" in old.output())
    assert ada.get(f"{address}text/").json() == WRITING
    (shop.folder / "deploy").touch()
    old.process.wait(SECONDS)
    assert ada.get(f"{address}text/").json() == COMPLETE
    shop.instance = shop.start_instance()

    assert ask(ada, "deploy") == address
    assert paid_calls(shop, "deploy") == 1


def test_an_answer_that_outlasts_the_drain_is_interrupted_and_not_repeated(shop, ada):
    shop.stop_instance()
    address = ask(ada, "long")
    assert ada.get(f"{address}text/").json() == {"text": "", "status": "Writing"}

    with ExitStack() as deploy:
        impatient = shop.project.start("impatient", "orbit", "--drain-timeout", "1")
        deploy.callback(impatient.process.wait, SECONDS)
        deploy.callback(impatient.process.terminate)
        wait_for_text(shop, ada, address, WRITING)
    shop.instance = shop.start_instance()

    wait_for_text(shop, ada, address, INTERRUPTED)
    assert paid_calls(shop, "long") == 1


def test_an_error_of_the_provider_interrupts_the_answer(shop, ada):
    (shop.folder / "error").write_text("fail")

    address = ask(ada, "error")

    wait_for_text(shop, ada, address, INTERRUPTED)
    assert paid_calls(shop, "error") == 1


def test_only_the_owner_can_read_an_answer(shop, ada):
    (shop.folder / "private").touch()
    address = ask(ada, "private")
    wait_for_text(shop, ada, address, COMPLETE)

    with visit(shop, "bob") as bob:
        assert [bob.get(page).status_code for page in (address, f"{address}text/")] == [404, 404]
        assert ask(bob, "private") != address
    assert httpx2.get(f"{shop.url}{address}text/", trust_env=False, timeout=60).status_code == 302
