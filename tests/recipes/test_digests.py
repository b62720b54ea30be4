"""The recipe for a digest."""

from concurrent.futures import ThreadPoolExecutor

import httpx2
import pytest

from tests.support.programs import program_source
from tests.support.sdk.node_project import SECONDS
from tests.support.sdk.recipe_project import recipe_files

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.postgresql_only("is what the guides address")]


@pytest.fixture(scope="module")
def shop(start_recipe):
    after = {
        "settings.py": "EMAIL_BACKEND = 'shop.mail.EmailBackend'",
        "shop/mail.py": program_source(__file__, "digests_mail"),
        "shop/sending.py": recipe_files("newsletters")["shop/sending.py"],
        "shop/tasks.py": "WAIT, MAX_WAIT = 2, 3",
        "shop/views.py": program_source(__file__, "digests_views"),
    }
    return start_recipe("digests", after=after)


def visit(shop, user):
    return httpx2.Client(base_url=shop.url, cookies=shop.web(f"log_in({user!r})"), trust_env=False, timeout=SECONDS)


def add_event(client, text, **more):
    assert client.post("/events/", data={"text": text, **more}).status_code == 204


def digests(shop, user):
    """Return the lines of each mail that the user has received."""
    return sorted(mail.get_content().splitlines() for mail in shop.mails() if mail["To"] == f"{user}@example.com")


def mailed_events(shop, user):
    return sorted(text for digest in digests(shop, user) for text in digest)


def test_overlapping_events_make_one_mail_for_each_user_across_a_deploy(shop):
    shop.stop_instance()

    with visit(shop, "ada") as ada, visit(shop, "bob") as bob, ThreadPoolExecutor() as pool:
        list(pool.map(add_event, [ada, ada, bob], ["liked", "liked", "replied"]))
    shop.instance = shop.start_instance()

    shop.wait_until(lambda: digests(shop, "ada") and digests(shop, "bob"))
    assert digests(shop, "ada") == [["liked", "liked"]]
    assert digests(shop, "bob") == [["replied"]]


def test_an_earlier_event_that_commits_while_the_digest_is_sent_is_mailed_after_a_deploy(shop):
    (shop.folder / "hold").touch()

    with visit(shop, "cy") as cy, ThreadPoolExecutor() as pool:
        late = pool.submit(add_event, cy, "first", late="")
        try:
            shop.wait_until((shop.folder / "uncommitted").exists)
            add_event(cy, "second")
            shop.wait_until((shop.folder / "sending").exists)
        finally:
            (shop.folder / "commit").touch()
        late.result()
    shop.instance.process.terminate()
    (shop.folder / "hold").unlink()
    shop.instance.process.wait(SECONDS)
    shop.instance = shop.start_instance()

    shop.wait_until(lambda: "first" in mailed_events(shop, "cy"))
    assert digests(shop, "cy") == [["first"], ["second"]]


def test_a_digest_whose_recipient_is_refused_for_now_is_sent_later(shop):
    (shop.folder / "refuse-once").touch()

    with visit(shop, "ed") as ed:
        add_event(ed, "liked")

    assert shop.wait_until(lambda: digests(shop, "ed")) == [["liked"]]
    assert not (shop.folder / "refuse-once").exists()


def test_a_steady_stream_of_events_does_not_postpone_the_digest(shop):
    texts = []

    def has_mail_after_another_event():
        texts.append(f"event {len(texts)}")
        add_event(di, texts[-1])
        return digests(shop, "di")

    with visit(shop, "di") as di:
        shop.wait_until(has_mail_after_another_event)

    shop.wait_until(lambda: texts[-1] in mailed_events(shop, "di"))
    assert mailed_events(shop, "di") == sorted(texts)
