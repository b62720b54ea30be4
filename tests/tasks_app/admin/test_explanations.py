"""The admin site explains its states and checks where it shows them."""

from django.urls import reverse

from tasks_app.models import Attempt
from tests.tasks_app.admin import workflows
from tests.tasks_app.admin.world import World, detail, text


def test_a_suspended_task_is_shown_as_waiting(world: World, operator):
    workflow = workflows.awaiting_approval(world)
    page = operator.get(detail(workflow))
    listed = operator.get(reverse("admin:tasks_app_task_changelist"), {"state__exact": "SCHEDULED"})
    for response in (page, listed):
        assert 'The API state is SCHEDULED.">Waiting</span>' in response.content.decode()
    assert "State in the API" in text(page)


def test_the_dashboard_explains_its_checks_and_a_worsening_trend(world: World, operator):
    world.unknown()
    response = operator.get(reverse("admin:index"))
    assert [need["name"] for need in response.context["needs"] if not need["explanation"]] == []
    assert "Failures and unknown outcomes rose from 0 to 1." in text(response)


def test_an_attempt_shows_no_empty_result(world: World, administrator):
    attempt = Attempt.objects.get(task_id=world.failed().task_id)
    page = administrator.get(reverse("admin:tasks_app_attempt_change", args=[attempt.pk]))
    fields = page.context["adminform"].readonly_fields
    assert "error" in fields and "result" not in fields
