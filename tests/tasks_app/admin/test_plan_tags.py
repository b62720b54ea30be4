"""The tags of a schedule's task on the admin site."""

from tasks_app.models import Plan
from tests.support.admin.plan_forms import active, edit
from tests.tasks_app.admin.world import World, detail, text
from tests.tasks_app.api.callers import Caller


def test_an_edited_schedule_keeps_and_shows_its_tags(world: World, administrator):
    Caller.of(world.tenant).planned(task={"tags": ["user:7"]})
    plan = Plan.objects.get()

    edit(administrator, plan, priority="3")

    assert (active(plan).task.priority, active(plan).task.tags) == (3, ("user:7",))
    assert "user:7" in text(administrator.get(detail(plan)))
