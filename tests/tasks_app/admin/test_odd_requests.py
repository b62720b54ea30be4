"""Requests that no page of the admin site produces."""

from tests.support.in_turn import in_turn
from tests.tasks_app.admin.world import CASES, TASKS, World, send, text
from tests.tasks_app.factories import make_tenant, nothing_changes


@in_turn("name", ["task.replay", "task.signal", "plan.trigger"])
def test_a_form_key_that_is_not_ascii_is_refused(operator, name: str):
    target = CASES[name].make(World(make_tenant()))
    with nothing_changes():
        assert "out of date" in text(send(operator, name, target, key="😀"))


def test_a_repeated_state_filter_matches_each_of_its_states(world: World, viewer):
    failed, _unknown, ready = world.failed(), world.unknown(), world.ready()
    listing = viewer.get(TASKS, {"state__exact": ["FAILED", "READY"]}).context["cl"]
    assert listing.result_list == [ready, failed]
