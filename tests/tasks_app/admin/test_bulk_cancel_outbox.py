"""A bulk cancel in the admin site covers an outbox, which a node sends here."""

from collections.abc import Iterator

import pytest

from orbit_project.config.setting_values import OutboxConfig
from orbit_project.serving.outboxes import Outbox
from orbit_sdk import SubmitTask
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from tasks_app.models import AuditEntry, Namespace, Task
from tests.support.sdk.relays import collected_database
from tests.tasks_app.admin.world import World, url

pytestmark = pytest.mark.each_engine


@pytest.fixture(autouse=True)
def emptied_outbox(world: World) -> Iterator[None]:
    yield
    OutboxEntry.objects.all().delete()


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("", {"a", "b"}),
        ("queue__queue_id__exact={queue}&fairness_key=a&state__exact=READY&made=1h&urgency=2&code=", {"a"}),
        ("task_id__in={task}", set()),
        ("tag=a", {"a"}),
        ("q={task}", set()),
        ("_oldest=1&q=+&_by=handler&code=+", {"a", "b"}),
        ("_oldest=1&tag=a", {"a"}),
        ("fairness_key__startswith=", set()),
    ],
)
def test_the_filters_apply_to_earlier_entries(world: World, operator, query: str, expected: set[str]) -> None:
    database = collected_database()
    queue, listed = world.tenant.queue_id, world.ready(fairness_key="a", priority=2, tags=("a",))
    namespace = Namespace.objects.get(pk=world.tenant.namespace_id)
    for key in "ab":
        outbox.add(key, SubmitTask(queue, "h", None, fairness_key=key, priority=2, tags=(key,)))
    address = f"{url('bulk', 'cancel')}?{query.format(queue=queue, task=listed.task_id)}"
    drawn = operator.get(address).context["form"].initial["drawn"]
    outbox.add("later", SubmitTask(queue, "h", None, fairness_key="a", priority=2, tags=("a",)))

    assert operator.post(address, {"drawn": drawn, "reason": "wrong audience"}).status_code == 302
    Outbox(OutboxConfig(f"{namespace.application.name}/{namespace.name}", database)).send()

    states = {entry.key: Task.objects.get(pk=entry.task_id).state for entry in OutboxEntry.objects.all()}
    assert {key for key, state in states.items() if state == "CANCELED"} == expected
    audited = AuditEntry.objects.filter(action="task.cancel", actor=operator.user.username, reason="wrong audience")
    assert audited.count() == len(expected)
