"""The admin site finds and shows a task by the ID of its Django result."""

from tasks_app.domain.core.records.references import reference_of
from tests.support.admin.lists import found
from tests.tasks_app.admin.world import TASKS, World
from tests.tasks_app.factories import submit


def test_a_task_is_found_by_its_reference_and_its_page_shows_it(world: World, viewer) -> None:
    task_id, reference = submit(world.tenant, key="order-4711"), reference_of("order-4711")
    submit(world.tenant)

    assert found(viewer, f"?q={reference}") == [task_id]
    assert f"<code>{reference}</code>" in viewer.get(f"{TASKS}{task_id}/change/").content.decode()
