"""From the mail about a lost worker to its resolved tasks, in a real browser."""

import pytest

from tasks_app.models import AuditEntry, Task
from tests.support.admin.bulk import run_operations
from tests.support.alerts import mailed_link
from tests.system.browser.conftest import PASSWORD
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import World

pytestmark = pytest.mark.slow

# A click on a label makes the browser send a second click event, so this counts presses of the button instead.
COUNT_CLICKS = "addEventListener('mousedown', () => { sessionStorage.clicks = +(sessionStorage.clicks ?? 0) + 1; })"


def test_fifty_tasks_are_resolved_within_six_clicks_from_the_mail(world: World, site_url: str, log_in, picture):
    world.worker_session(session_id=world.tenant.session_id, worker_name="worker")
    task_ids = f.submit_many(world.tenant, 50)
    while offers := f.run_all(world.tenant, 25):
        for offer in offers:
            f.expire_lease(offer)
    f.sweep()
    page = log_in("operator", "about:blank")
    page.context.clear_cookies()
    page.add_init_script(COUNT_CLICKS)

    page.goto(mailed_link(site_url))
    page.fill("input[name=username]", "operator-0")
    page.fill("input[name=password]", PASSWORD)
    page.click("button[type=submit]")
    page.wait_for_selector("text=A worker was lost")
    picture(page, "resolve-incident")
    page.get_by_role("link", name="Resolve all").click()
    page.wait_for_selector("text=50 tasks are selected")
    page.get_by_label("The tasks had no effect").click()
    page.click("textarea[name=reason]")
    page.keyboard.type("Not at the bank")
    page.get_by_role("button", name="Resolve tasks").click()
    page.wait_for_selector("text=0 of 50 resolved")
    run_operations()
    page.wait_for_selector("text=50 of 50 resolved")
    picture(page, "resolve-done")

    assert 1 + int(page.evaluate("sessionStorage.clicks")) <= 6  # The first click is on the link.
    assert Task.objects.filter(state="READY").count() == 50
    audited = AuditEntry.objects.filter(action="task.reconcile_retry", actor="operator-0", reason="Not at the bank")
    assert sorted(entry.object_id for entry in audited) == sorted(task_ids)
    assert page.faults == []
