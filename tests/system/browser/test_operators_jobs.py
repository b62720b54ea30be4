"""An operator's jobs in a real browser: every click as a person makes it, no script error, no fault of the policy."""

import json
from typing import Any

import pytest

from tasks_app.contract.rulings import Report
from tasks_app.models import Credential
from tests.support.admin.bulk import run_operations
from tests.tasks_app.admin.world import TASKS, World, address, detail, task
from tests.tasks_app.factories import finish, rows_of

pytestmark = pytest.mark.slow


@pytest.mark.smoke
def test_an_unknown_task_is_reconciled_from_the_start_page(world: World, log_in):
    seen = world.unknown()
    page = log_in("operator", by_form=True)
    page.click(".orbit-tile:has-text('unknown outcome')")
    page.click("text=View as a task list")
    page.click(f"a[href*='{seen.task_id}']")
    page.click("a.orbit-button:has-text('Resolve')")
    page.get_by_label("The task succeeded").check()
    page.fill("textarea[name=result]", '{"n": 1.10}')
    page.fill("textarea[name=reason]", "the ledger shows it")
    page.click("button:has-text('Resolve')")
    page.wait_for_selector("text=Resolved. The task is")
    now = task(seen.task_id)
    assert (now.state, now.result) == ("SUCCEEDED", '{"n": 1.10}')
    page.wait_for_load_state()
    assert page.get_attribute("html", "data-orbit-scripts") == "working"


def test_somebody_who_found_the_payment_says_that_it_happened(world: World, log_in):
    seen = world.half_done()
    page = log_in("operator", f"{TASKS}?attention=UNKNOWN", width="phone")
    page.click(f"a[href*='{seen.task_id}']")
    page.wait_for_selector("text=Did the step “charge the card” take effect?")
    page.click("a.orbit-button:has-text('Resolve')")
    page.get_by_label("Yes. Continue the task").check()
    page.fill("textarea[name=result]", '{"payment": "p-7"}')
    page.fill("textarea[name=reason]", "it stands in the provider's list")
    page.click("button:has-text('Resolve')")
    page.wait_for_selector("text=Resolved. The task is")
    assert task(seen.task_id).state == "READY"
    page.wait_for_load_state()
    assert "p-7" in page.inner_text("#content")


def test_the_page_of_a_task_shows_by_itself_that_it_has_ended(world: World, log_in):
    offer = world.started()
    page = log_in("viewer", detail(task(offer.task.task_id)))
    page.wait_for_selector(".orbit-task-header:has-text('Running')")
    finish(offer, Report.SUCCEEDED)
    page.wait_for_selector(".orbit-task-header:has-text('Succeeded')", timeout=60_000)
    page.wait_for_selector("fieldset:has-text('Succeeded')", state="attached")
    assert page.locator("[data-orbit-live=ended]").count() == 1


def test_a_group_of_dead_letters_is_stopped_and_continues(world: World, log_in):
    for _ in range(3):
        world.failed()
    page = log_in("operator")
    page.click(".orbit-tile:has-text('Dead letters')")
    page.click("a.orbit-button:has-text('Replay all')")
    page.fill("textarea[name=reason]", "mended")
    page.click("button:has-text('Replay tasks')")
    page.click("button:text-is('Stop')")
    page.click("button:text-is('Resume')")
    page.wait_for_selector("text=In progress")
    run_operations()
    page.wait_for_selector("text=3 of 3 replayed")
    assert len(rows_of("orbit_task")) == 6


def test_ticked_dead_letters_are_replayed_and_no_others(world: World, log_in):
    one, other = world.failed(), world.failed()
    page = log_in("operator", TASKS + "?attention=DEAD")
    page.check(f"input.action-select[value='{one.task_id}']")
    page.select_option("select[name=action]", "replay_selected")
    page.get_by_role("button", name="Run", exact=True).click()
    page.fill("textarea[name=reason]", "mended")
    page.click("button:has-text('Replay tasks')")
    page.wait_for_selector("text=0 of 1 replayed")
    run_operations()
    page.wait_for_selector("text=1 of 1 replayed")
    assert task(one.task_id).replayed_as and not task(other.task_id).replayed_as


def test_the_keyboard_alone_reaches_an_action(world: World, log_in):
    seen = world.failed()
    page = log_in("operator", detail(seen))
    page.focus("a.orbit-button:has-text('Dismiss')")
    page.keyboard.press("Enter")
    page.wait_for_selector("textarea[name=reason]")
    page.wait_for_load_state()
    page.focus("textarea[name=reason]")
    page.keyboard.type("known and harmless")
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    page.wait_for_selector("text=The task was removed from the dead letters.")
    assert task(seen.task_id).dismissed_at is not None


def test_a_list_shows_the_present_but_not_while_rows_are_ticked(world: World, log_in):
    first = world.ready()
    page = log_in("operator")
    # Time must not pass during a refresh, which would time out or delay the next one.
    page.goto("about:blank")
    page.clock.install(time="2030-01-01T00:00:00Z")
    page.clock.pause_at("2030-01-02T00:00:00Z")
    page.goto(TASKS)
    second = world.ready()
    page.clock.fast_forward(6_000)
    page.wait_for_selector(f"#result_list a[href*='{second.task_id}']")
    page.check(f"input.action-select[value='{first.task_id}']")
    asked: list[Any] = []
    page.on("request", lambda request: asked.append(request.url))
    page.clock.run_for(60_000)
    assert asked == []
    third = world.ready()
    page.uncheck(f"input.action-select[value='{first.task_id}']")
    page.clock.fast_forward(6_000)
    page.wait_for_selector(f"#result_list a[href*='{third.task_id}']")
    assert page.faults == []


def test_a_failure_that_may_be_repeated_is_retried_with_one_click_and_taken_back(world: World, log_in):
    seen = world.failed_safely()
    page = log_in("operator", detail(seen))
    page.click("button:has-text('Retry')")
    page.wait_for_selector("text=Failed, replayed")
    new = task(task(seen.task_id).replayed_as)
    assert new.state == "SCHEDULED"
    page.click("button:has-text('Undo')")
    page.wait_for_selector("text=was canceled before it started")
    assert (task(new.task_id).state, task(seen.task_id).replayed_as) == ("CANCELED", None)


def test_a_double_click_issues_one_credential_which_is_saved_as_a_file(world: World, log_in, site_url: str):
    page = log_in("admin", address("namespace.issue-credential", world.namespace()))
    page.fill("input[name=name]", "shop, production")
    page.check("input[name=preset][value=custom]")
    page.check("input[name=actions][value='tasks:read']")
    before = Credential.objects.count()
    page.dblclick("button:has-text('Create credential')")
    with page.expect_download() as download:
        page.click("a:has-text('Download credentials file')")
    saved = json.loads(download.value.path().read_text())
    assert saved["url"] == site_url and saved["token"] == page.text_content("#orbit-token")
    assert Credential.objects.get(credential_id=saved["credential_id"]).name == "shop, production"
    assert Credential.objects.count() == before + 1
