"""How the site shows deleted plans and queues."""

from tasks_app.domain.plans.firing import trigger
from tests.tasks_app.admin.world import World, address, detail, send, task, text, url


def test_a_deleted_plan_keeps_its_name_in_history(world: World, administrator):
    plan = world.plan()
    run = task(trigger(world.tenant.principal, plan.pk, key="k").receipt.task_id)
    assert f"the plan {plan.name} submits" in text(send(administrator, "queue.delete", world.queue()))

    send(administrator, "plan.delete", plan)

    assert plan.name not in text(administrator.get(url("plan_changelist")))
    lists = [f"{url('plan_changelist')}?deleted=1", url("planfiring_changelist"), url("auditentry_changelist")]
    for page in (detail(plan), detail(run), *lists):
        assert plan.name[:20] in text(administrator.get(page)), page
    assert administrator.get(detail(plan)).context["action_buttons"] == []


def test_a_deleted_queue_is_offered_only_where_it_is_already_selected(world: World, administrator):
    queue = world.unused_queue()
    webhook = world.webhook(queue_ids=queue.pk)

    send(administrator, "queue.delete", queue)

    namespace = world.namespace()
    for page in (url("queue_changelist"), detail(namespace), address("namespace.add-webhook", namespace)):
        assert queue.pk not in text(administrator.get(page)), page
    assert f'value="{queue.pk}"' in text(administrator.get(address("webhook.change", webhook)))
    assert administrator.get(detail(queue)).context["action_buttons"] == []
    assert send(administrator, "application.pause-queues", world.application()).status_code == 302
