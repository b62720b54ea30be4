"""The admin site never shows, exports or searches a sensitive payload."""

from tasks_app.contract.rulings import Report
from tasks_app.models import Task
from tasks_app.rules.attempt_items import StepEvent
from tests.support.admin.lists import download
from tests.support.admin.submit_form import PAGE, filled
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import TASKS, World, text

SECRET = '"s3cret"'


def test_no_page_export_or_search_reveals_the_payload(world: World, administrator):
    parent = f.running(world.tenant, payload=SECRET, sensitive=True)
    f.submit_child(world.tenant, parent, payload=SECRET)
    child = f.run_one(world.tenant)
    f.step(parent, "render", result=SECRET)
    f.finish(parent, Report.FAILED, retryable=False)
    f.step(child, "render", StepEvent.BEGUN)
    f.lose(child)
    pages = ["change/", "change/?tab=children", "json/payload/", "do/replay/", "do/edit-and-replay/", "do/decide/"]
    pages += [f"json/step/?id={step.step_id}" for step in f.rows_of("orbit_step")]

    for task_id in map(f.id_of, (parent, child)):
        shown = "".join(administrator.get(f"{TASKS}{task_id}/{page}").text for page in pages)
        assert "This task is sensitive" in shown and "s3cret" not in shown
    assert "s3cret" not in download(administrator, format="jsonl", with_payloads="on")
    ordinary = f.submit(world.tenant, payload=SECRET)
    for lookup in ("payload_text", "payload__contains"):
        found = text(administrator.get(TASKS, {lookup: "s3c"}, follow=True))
        assert ordinary in found and f.id_of(parent) not in found


def test_the_lists_of_related_records_cannot_be_filtered_by_the_payload(world: World, administrator):
    task_id = f.id_of(f.running(world.tenant, payload=SECRET, sensitive=True))
    for model in ("attempt", "event"):
        page = TASKS.replace("/task/", f"/{model}/")
        assert task_id in administrator.get(page).text
        assert task_id not in administrator.get(page, {"task__payload__contains": "s3c"}).text


def test_an_operator_can_submit_a_sensitive_task(world: World, operator):
    operator.post(PAGE, filled(operator, world, sensitive="on"))
    assert Task.objects.get().is_sensitive
