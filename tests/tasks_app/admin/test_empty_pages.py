"""An empty list or tab says what belongs in it."""

from tasks_app.admin.display import empty_lists
from tasks_app.models import Handler
from tests.tasks_app.admin.world import TASKS, World, detail, pages, text, url

EXPLAINED = 'id="orbit-empty-explanation"'


def test_every_list_has_an_explanation():
    assert [page for page in pages() if not empty_lists.explanation(page.model, [])] == []


def test_schedules_mention_beat(viewer):
    assert "Celery beat" in text(viewer.get(url("plan_changelist")))


def test_every_tab_of_the_task_list_explains_itself(world: World, viewer):
    for label, address, _is_current, _total in viewer.get(TASKS).context["tabs"]:
        page = text(viewer.get(TASKS + address))
        assert EXPLAINED in page and "Nothing matches" not in page, label


def test_a_search_or_filter_is_named_as_the_cause(world: World, viewer):
    world.ready()
    for query in ("?q=other", "?state__exact=READY&handler_name=other", "?attempts=7"):
        page = text(viewer.get(TASKS + query))
        assert "Nothing matches" in page and EXPLAINED not in page, query


def test_an_empty_log_gives_the_reason_that_fits_the_task(world: World, operator):
    failed, ready = (f"{detail(task)}?tab=logs" for task in (world.failed(), world.ready()))
    assert "has not started" in text(operator.get(ready))
    assert "ctx.log" in text(operator.get(failed))

    Handler.objects.update(handler_version="celery")
    page = text(operator.get(failed))
    assert "worker’s log" in page and "TaskLogHandler" in page and "ctx.log" not in page
