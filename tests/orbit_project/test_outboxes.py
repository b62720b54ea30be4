"""A node that sends the outbox of a Django project by itself (`ORBIT_OUTBOXES`)."""

from decimal import Decimal

import pytest
from django.conf import settings
from django.db import transaction

from orbit_project.configuration import ConfigurationError, load
from orbit_project.outboxes import Outbox
from orbit_project.setting_values import OutboxPlace
from orbit_sdk import SubmitTask
from orbit_sdk.contrib.django import outbox
from orbit_sdk.contrib.django.models import OutboxEntry
from tasks_app.models import Namespace, Task
from tests.tasks_app.factories import make_tenant

PLACE = "mysql://shop:hunter2@db/shop"


@pytest.mark.database
@pytest.mark.django_db(transaction=True)
def test_what_a_project_committed_becomes_one_task_and_what_cannot_be_is_refused() -> None:
    namespace = Namespace.objects.select_related("application").get(namespace_id=make_tenant().namespace_id)
    place = OutboxPlace(f"{namespace.application.name}/{namespace.name}", settings.ORBIT.database_url)
    with transaction.atomic():
        outbox.submit("good", SubmitTask("made with its first task", "h", {"n": Decimal("1.10")}))
        outbox.submit("bad", SubmitTask("made with its first task", "h", None, priority=99))

    node = Outbox(place)
    assert node.send()
    OutboxEntry.objects.filter(key="good").update(state="PENDING", task_id="")
    assert node.send()
    assert not node.send()

    task = Task.objects.get(namespace=namespace)
    good, bad = OutboxEntry.objects.order_by("id")
    assert (good.state, good.task_id, task.payload) == ("SENT", task.task_id, '{"n":1.10}')
    assert (bad.state, bad.error_code) == ("REFUSED", "INVALID_ARGUMENT")
    assert "priority" in bad.error_message


def test_the_setting_names_a_namespace_and_a_database() -> None:
    environ = {"ORBIT_DEBUG": "1", "ORBIT_OUTBOXES": f"shop/live={PLACE}"}
    (place,) = load(environ).outboxes

    assert (place.namespace, place.database.password) == ("shop/live", "hunter2")
    assert "hunter2" not in str(load(environ).describe())
    with pytest.raises(ConfigurationError) as refused:
        load({**environ, "ORBIT_OUTBOXES": PLACE})
    assert "hunter2" not in str(refused.value)
