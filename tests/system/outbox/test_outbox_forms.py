"""The node's relay recognizes a Django task that an earlier release submitted under the same key."""

import pytest

from orbit_project.config.setting_values import OutboxConfig
from orbit_project.serving.outboxes import Outbox
from orbit_sdk import SubmitTask
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from tasks_app.models import Namespace, Task
from tests.support.sdk.relays import collected_database
from tests.tasks_app.factories import make_tenant

pytestmark = pytest.mark.each_engine


@pytest.mark.database
@pytest.mark.usefixtures("transactional_db")
def test_an_earlier_key_is_accepted_for_the_same_call_only() -> None:
    namespace = Namespace.objects.select_related("application").get(namespace_id=make_tenant().namespace_id)
    node = Outbox(OutboxConfig(f"{namespace.application.name}/{namespace.name}", collected_database()))
    call = {"args": [1], "kwargs": {"b": 0.5}, "priority": 57}
    low = {**call, "priority": -57}
    for key, payload, level in (("same", call, 5), ("other", low, 0)):
        outbox.add(key, SubmitTask("default", "shop.tasks.add", payload, priority=level))
    node.send()
    first_task_id = OutboxEntry.objects.get(key="same").task_id
    OutboxEntry.objects.all().delete()

    for key, payload, level in (("same", call, 7), ("other", {**low, "args": [2]}, 0)):
        with_id = {"id": outbox.reference_of(key), **payload}
        outbox.add(key, SubmitTask("default", "shop.tasks.add", with_id, priority=level))
    node.send()

    same, other = OutboxEntry.objects.order_by("id")
    assert (same.state, same.task_id) == ("SENT", first_task_id)
    assert (other.state, other.error_code) == ("REFUSED", "IDEMPOTENCY_CONFLICT")
    assert Task.objects.filter(namespace=namespace).count() == 2
