"""The recipe for a newsletter, with a real SMTP server."""

import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import httpx2
import pytest

from tests.support.databases import connect
from tests.support.mail_server import MailServer
from tests.support.programs import program_source

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.postgresql_only("is what the guides address")]
SECONDS_PER_MAIL = 0.1
BLOCKED = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"


@pytest.fixture(scope="module")
def smtp():
    with MailServer() as server:
        yield server


@pytest.fixture(scope="module")
def shop(smtp, start_recipe):
    settings = program_source(__file__, "newsletters_settings")
    settings += f"MAILERS['default']['OPTIONS']['port'] = {smtp.port}"
    return start_recipe("newsletters", after={"settings.py": settings})


@pytest.fixture
def editor(shop):
    cookies = shop.web("log_in('editor')")
    shop.web("User.objects.filter(username='editor').update(is_superuser=True)")
    with httpx2.Client(base_url=shop.url, cookies=cookies, trust_env=False, timeout=60) as client:
        yield client


def draft(shop, subject, subscribers):
    """Replace the subscribers, and return the id of a new newsletter."""
    shop.web("shop.tasks.Subscriber.objects.all().delete()")
    rows = f"[shop.tasks.Subscriber(email=f'{{n}}@example.com') for n in range({subscribers})]"
    shop.web(f"len(shop.tasks.Subscriber.objects.bulk_create({rows}))")
    return shop.web(f"shop.tasks.Newsletter.objects.create(subject={subject!r}, body='Tea is back.').pk")


def recipients(smtp, subject):
    return sorted(mail["To"] for mail in smtp.got if mail["Subject"] == subject)


def results(pk):
    return f"shop.tasks.send_newsletter.get_backend().find_results(tag='newsletter:{pk}', limit=200)"


def final_states(shop, pk):
    shop.wait_until(f"{{result.is_finished for result in {results(pk)}}} == {{True}}")
    return Counter(shop.web(f"[result.metadata['orbit_state'] for result in {results(pk)}]"))


def test_each_subscriber_gets_one_mail_despite_a_double_click_an_outage_and_a_deploy(shop, smtp, editor):
    pk = draft(shop, "May", subscribers=30)
    smtp.is_down = True

    with ThreadPoolExecutor() as pool:
        clicks = [pool.submit(editor.post, f"/newsletters/{pk}/", data={"send": ""}) for _ in range(2)]
    shop.wait_until(f"any(result.errors or result.attempts > 1 for result in {results(pk)})")
    shop.web("shop.tasks.Subscriber.objects.filter(email='29@example.com').update(is_active=False)")
    smtp.is_down = False
    shop.wait_until(lambda: recipients(smtp, "May"))
    shop.deploy()

    assert [click.result().status_code for click in clicks] == [302, 302]
    assert final_states(shop, pk) == {"SUCCEEDED": 30}
    assert recipients(smtp, "May") == sorted(f"{number}@example.com" for number in range(29))


@pytest.mark.parametrize("command", ["MAIL", "RCPT", "DATA"])
@pytest.mark.parametrize(("reply", "state", "mails"), [("451 later", "SUCCEEDED", 1), ("550 never", "FAILED", 0)])
def test_only_a_temporary_refusal_is_retried(shop, smtp, editor, command, reply, state, mails):
    subject = f"{command} {reply}"
    pk = draft(shop, subject, subscribers=1)
    smtp.refusals = {command: [reply]}

    editor.post(f"/newsletters/{pk}/", data={"send": ""})

    assert final_states(shop, pk) == {state: 1}
    assert len(recipients(smtp, subject)) == mails


def test_a_mailing_keeps_its_rate_lets_other_tasks_pass_and_can_be_stopped(shop, smtp, editor):
    pk = draft(shop, "June", subscribers=200)
    begin = time.monotonic()

    editor.post(f"/newsletters/{pk}/", data={"send": ""})
    shop.wait_until(lambda: len(recipients(smtp, "June")) > 15)
    assert time.monotonic() - begin >= 15 * SECONDS_PER_MAIL
    assert shop.web("__import__('jobs.tasks').tasks.double.enqueue(2).wait(60).return_value") == 4
    assert 'name="stop"' in editor.get(f"/newsletters/{pk}/").text
    editor.post(f"/newsletters/{pk}/", data={"stop": ""})

    states = final_states(shop, pk)
    sent = len(recipients(smtp, "June"))
    assert sent < 200
    assert states.keys() == {"SUCCEEDED", "CANCELED"}
    assert states["SUCCEEDED"] >= sent  # A task that starts before its cancel arrives sends nothing.


def test_a_stopped_newsletter_is_not_sent_by_a_task_that_the_cancel_missed(shop, smtp):
    pk = draft(shop, "Late", subscribers=1)
    shop.web(f"shop.tasks.Newsletter.objects.filter(pk={pk}).update(status='stopped')")

    shop.web(f"shop.tasks.send_newsletter.enqueue({pk}, shop.tasks.Subscriber.objects.get().pk).wait(60).id")

    assert recipients(smtp, "Late") == []


def test_stop_covers_the_mails_that_are_still_being_enqueued(shop, editor):
    pk = draft(shop, "July", subscribers=100)

    with ThreadPoolExecutor() as pool, closing(connect(shop.project.database_url)) as connection:
        connection.cursor().execute("BEGIN; LOCK TABLE public.shop_subscriber")
        editor.post(f"/newsletters/{pk}/", data={"send": ""})
        shop.wait_until(lambda: shop.project.rows(BLOCKED))
        stop = pool.submit(editor.post, f"/newsletters/{pk}/", data={"stop": ""})
        shop.wait_until(lambda: stop.done() or len(shop.project.rows(BLOCKED)) >= 2)

    assert stop.result().status_code == 302
    assert final_states(shop, pk)["CANCELED"] > 0


def test_a_user_without_the_permission_cannot_send(shop):
    pk = draft(shop, "August", subscribers=1)

    with httpx2.Client(cookies=shop.web("log_in('reader')"), trust_env=False, timeout=60) as reader:
        reader.post(f"{shop.url}/newsletters/{pk}/", data={"send": ""})

    assert shop.web(f"shop.tasks.Newsletter.objects.get(pk={pk}).status") == "draft"
