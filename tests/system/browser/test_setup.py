"""Setting up an installation in a browser, without the command line."""

import os
import sys
from pathlib import Path
from subprocess import Popen
from typing import Any

import pytest

from tasks_app.models import Task
from tests.support.server import ServerProcess
from tests.support.waiting import eventually
from tests.system.browser.conftest import overflow
from tests.tasks_app.admin.world import START, World, detail, url

pytestmark = pytest.mark.slow

NEXT_STEP = ".orbit-setup [aria-current=step]"
SUBMIT = "form.orbit-form .orbit-button-main"


def follow_next_step(page: Any, title: str, **entered: str) -> None:
    page.click(f"{NEXT_STEP} a:text-is('{title}')")
    for name, value in entered.items():
        page.fill(f"[name={name}]", value)
    page.click(SUBMIT)


@pytest.mark.smoke
def test_the_dashboard_leads_from_an_empty_installation_to_a_finished_task(log_in, tmp_path: Path):
    page = log_in("admin")
    follow_next_step(page, "Add application", name="shop")
    follow_next_step(page, "Add namespace", name="live")
    follow_next_step(page, "Add queue", name='邮件 "out"')
    follow_next_step(page, "Create credential", name="first worker")
    with page.expect_download() as download:
        page.click("a:text-is('Download credentials file')")
    download.value.save_as(tmp_path / download.value.suggested_filename)
    page.click("a:text-is('Continue')")
    page.wait_for_selector(NEXT_STEP)
    page.wait_for_load_state()
    program, commands = page.locator(f"{NEXT_STEP} pre").all_text_contents()
    assignment, _python, script = commands.splitlines()[-1].split()
    variable, value = assignment.split("=")
    (tmp_path / script).write_text(program, encoding="utf-8")

    page.click(".orbit-setup a:text-is('Submit task')")
    page.fill("[name=payload]", '{"order": 7}')
    page.click(SUBMIT)
    page.wait_for_url("**/change/")
    # The live server of these tests serves only the admin site, so the worker connects to a node of its own.
    with ServerProcess(os.environ["ORBIT_DATABASE_URL"]) as node:
        environ = {**os.environ, "ORBIT_URL": node.url, variable: value}
        with Popen([sys.executable, script], cwd=tmp_path, env=environ) as worker:
            try:
                eventually(Task.objects.filter(state="SUCCEEDED").exists, 60)
            finally:
                worker.terminate()

    assert Task.objects.get().result == '{"received":{"order":7}}'
    page.goto(START)
    assert page.locator(".orbit-setup").count() == 0
    assert page.faults == []


def test_a_queue_gets_a_start_rate_and_an_ambiguous_limit_is_rejected(world: World, log_in):
    page = log_in("admin", url("queue_changelist"), width="phone")
    page.wait_for_selector("a:text-is('Add queue')")
    page.goto(detail(world.queue()))
    page.click("a:text-is('Edit settings')")
    page.get_by_label("Unfinished task limit").press_sequentially("10.000")
    page.get_by_label("Start rate").first.fill("100")
    page.get_by_label("Unit").first.select_option(label="minutes")
    page.click(SUBMIT)
    page.wait_for_selector("[data-orbit-field=max_unfinished] :text('without separators')")
    page.wait_for_load_state()
    assert overflow(page) <= 0
    assert world.queue().max_unfinished is None

    page.get_by_label("Unfinished task limit").fill("10000")
    page.click(SUBMIT)
    page.wait_for_selector("dd:text-is('100 per 1 min')")
    assert (world.queue().max_unfinished, world.queue().start_rate) == (10_000, (100, 60_000))
    assert page.faults == []
