"""The recipe that runs an AI agent. `sources/agents_llm.py` explains the questions."""

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import httpx2
import pytest

from tests.support.programs import program_source
from tests.support.sdk.node_project import SECONDS
from tests.support.server import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.postgresql_only("is what the guides address")]
BEGINNING = "Tea is &lt;b&gt;hot&lt;/b&gt;."
IS_BLOCKED = """
def is_blocked(address):
    with open(address.partition("@")[0] + ".log", "a") as log:
        print("check", file=log)
    return False
"""


@pytest.fixture(scope="module")
def shop(start_recipe):
    llm = program_source(__file__, "agents_llm")
    return start_recipe("agents", before={"shop/llm.py": llm}, after={"shop/tools.py": IS_BLOCKED})


def visit(shop, user):
    return httpx2.Client(base_url=shop.url, cookies=shop.web(f"log_in({user!r})"), trust_env=False, timeout=60)


class Job:
    def __init__(self, shop, client, question, document=b"Tea"):
        self.shop, self.client, self.name = shop, client, question.split()[0]
        form = {"form_id": "1", "question": question}
        self.address = client.post("/jobs/", data=form, files={"document": ("a.txt", document)}).headers["Location"]

    def page(self):
        return self.client.get(self.address).text

    def wait_for(self, *parts):
        def page_with_parts():
            page = self.page()
            return all(part in page for part in parts) and page

        return self.shop.wait_until(page_with_parts)

    def wait_for_approval(self, turn):
        return self.wait_for(">Needs approval<", f'value="approval {turn}"')

    def click(self, action, turn=None):
        response = self.client.post(self.address, data={"action": action, "signal": f"approval {turn}"})
        assert response.status_code == 302

    def release(self):
        (self.shop.folder / f"{self.name}.go").touch()

    def events(self):
        log = self.shop.folder / f"{self.name}.log"
        return log.read_text().splitlines() if log.exists() else []

    def wait_for_event(self, event):
        self.shop.wait_until(lambda: event in self.events())

    def mails(self):
        return sorted(mail.get_content().strip() for mail in self.shop.mails() if mail["To"].startswith(self.name))


@pytest.fixture
def start(shop):
    with visit(shop, "ada") as client:
        yield lambda *arguments: Job(shop, client, *arguments)


def calls(count):
    return [f"call {turn}" for turn in range(count)]


def test_a_mail_is_sent_only_after_its_own_approval(start):
    job = start("approval note mail mail dance")
    assert "To: approval@example.com\n\nText 1" in job.wait_for_approval(1)
    job.click("approve", 2)  # too early
    assert job.mails() == []

    job.click("approve", 1)
    job.click("approve", 1)
    job.wait_for_approval(2)
    job.click("approve", 1)  # from an outdated page
    job.click("decline", 2)

    page = job.wait_for(">Finished<")
    assert "Noted. Sent. The user did not approve this mail. There is no such tool" in page
    assert (page.count("<li>"), job.mails(), job.events()) == (1, ["Text 1"], calls(5))


def test_the_answer_streams_and_a_double_click_starts_one_agent(start):
    with ThreadPoolExecutor() as pool:
        job, again = pool.map(start, ["stream note slow"] * 2)
    job.wait_for_event("call 1")
    job.wait_for(">Working<", f"{BEGINNING}</p>")

    job.release()

    job.wait_for(">Finished<", f"{BEGINNING} Noted.</p>")
    assert (again.address, job.events()) == (job.address, calls(2))


def test_a_rate_limit_uses_no_try_and_repeats_no_call(shop, start):
    job = start("limited note 429")
    shop.wait_until(lambda: job.events().count("429") > 3)
    assert ">Working<" in job.page()

    job.release()

    job.wait_for(">Finished<")
    assert [event for event in job.events() if event != "429"] == calls(2)


def test_a_document_of_2_mb_is_read_page_by_page_and_survives_a_wait(start):
    document = b"".join(f"Page {page}".encode().ljust(20_000, b".") for page in range(100))

    job = start(f"long {'read ' * 100} mail", document)
    job.wait_for_approval(100)
    job.click("approve", 100)

    assert re.findall(r"Page (\d+)", job.wait_for(">Finished<")) == [str(page) for page in range(100)]
    assert job.events() == calls(102)


def test_stop_interrupts_the_model_and_undoes_the_work(shop, start):
    job = start("stop note slow")
    job.wait_for_event("call 1")
    assert "<li>" in job.page()

    job.click("stop")

    page = job.wait_for(">Stopped<", "<ul></ul>")
    assert BEGINNING not in page
    assert job.events() == [*calls(2), "interrupted"]
    # The workflow has undone its work itself, and not through `on_failure`.
    tag = "job:" + job.address.split("/")[2]
    shop.wait_until(
        f"[r.status for r in shop.tasks.run_agent.get_backend().find_results(tag={tag!r})] == ['SUCCESSFUL']"
    )


def test_stop_during_an_approval_undoes_the_work_and_cannot_be_retried(start):
    job = start("waiting note mail")
    job.wait_for_approval(1)

    job.click("stop")

    job.wait_for(">Stopped<", "<ul></ul>")
    job.click("retry")
    job.click("approve", 1)
    assert ">Stopped<" in job.page()
    assert (job.mails(), job.events()) == ([], calls(2))


def test_eight_stopped_calls_of_40_seconds_free_their_slots(shop, start):
    shop.stop_instance()
    with ExitStack() as stack:
        stack.callback(lambda: setattr(shop, "instance", shop.start_instance()))
        shop.instance = shop.project.start("eight", "orbit", "--concurrency", "8")
        stack.callback(shop.stop_instance)
        jobs = [start(f"slot{number} slow") for number in range(8)]
        for job in jobs:
            job.wait_for_event("call 0")
        queued = [start(f"queued{number} slow") for number in range(8)]
        assert [job.events() for job in queued] == [[]] * 8

        for job in jobs:
            job.click("stop")

        for job in queued:
            job.wait_for_event("call 0")
        assert [job.events() for job in jobs] == [["call 0", "interrupted"]] * 8
        for job in queued:
            job.release()
            job.wait_for(">Finished<")


def test_retry_continues_at_the_turn_that_failed(start):
    job = start("retry note mail 500")
    job.wait_for_approval(1)
    job.click("approve", 1)
    job.wait_for(">Failed<", ">Retry<")
    job.release()

    with ThreadPoolExecutor() as pool:
        list(pool.map(job.click, ["retry"] * 2))

    assert job.wait_for(">Finished<").count("<li>") == 1
    assert (job.mails(), job.events()) == (["Text 1"], [*calls(2), *["call 2"] * 4])


def test_a_crash_repeats_only_the_call_that_was_running(shop, start):
    job = start("crash note slow")
    job.wait_for_event("call 1")

    shop.instance.process.kill()
    shop.instance.process.wait(SECONDS)
    job.release()
    shop.instance = shop.start_instance()

    assert shop.wait_until(lambda: ">Finished<" in (page := job.page()) and page, SECONDS).count("<li>") == 1
    assert job.events() == [*calls(2), "call 1"]


def test_only_the_owner_can_see_or_steer_a_job(shop, start):
    job = start("private mail")
    job.wait_for_approval(0)

    with visit(shop, "bob") as bob:
        assert 'name="document"' in bob.get("/jobs/").text
        assert bob.get(job.address).status_code == 404
        assert bob.post(job.address, data={"action": "approve", "signal": "approval 0"}).status_code == 404
    assert ">Needs approval<" in job.page()


def test_a_deploy_adds_a_step_only_to_the_turns_that_have_not_passed_it(shop, start):
    waiting, approved, failed = start("old mail mail"), start("answered mail"), start("failed mail 500")
    for job in (waiting, approved, failed):
        job.wait_for_approval(0)
    failed.click("approve", 0)
    failed.wait_for(">Failed<")
    (patch,) = re.findall(r"```python\n(if context\.patched.*?)```", (ROOT / "docs/guides/agents.md").read_text(), re.S)
    tasks = shop.folder / "shop/tasks.py"
    line = '            await context.step(f"propose {turn}"'
    tasks.write_text(tasks.read_text().replace(line, re.sub(r"(?m)^(?=.)", " " * 12, patch) + line))

    running = start("running slow")
    running.wait_for_event("call 0")
    shop.instance.process.terminate()
    shop.wait_until(lambda: "draining: 1 running" in shop.instance.output())
    running.release()
    shop.instance.process.wait(SECONDS)
    approved.click("approve", 0)
    shop.instance = shop.start_instance()

    new = start("new mail")
    failed.release()
    failed.click("retry")
    for job, turn in ((waiting, 0), (waiting, 1), (new, 0)):
        job.wait_for_approval(turn)
        job.click("approve", turn)
    for job in (waiting, approved, failed, new, running):
        job.wait_for(">Finished<")
    assert waiting.events() == ["call 0", "call 1", "check", "call 2"]
    assert (approved.events(), running.events()) == (calls(2), calls(1))
    assert failed.events() == ["call 0", *["call 1"] * 4]
    assert new.events() == ["call 0", "check", "call 1"]
    assert [len(job.mails()) for job in (waiting, approved, failed, new)] == [2, 1, 1, 1]
