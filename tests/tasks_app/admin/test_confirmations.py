"""A confirmation page states every objection and every effect."""

from django.test import Client

from tasks_app.admin.task_actions import bulk_selection
from tests.tasks_app.admin.world import World, send, text, url


def test_each_objection_to_deleting_a_queue_has_its_own_message(world: World, administrator: Client):
    world.failed()
    world.ready()

    unfinished, dead = send(administrator, "queue.delete", world.queue()).context["form"].non_field_errors()

    assert "unfinished tasks" in unfinished and "dead letters" in dead


def test_replaying_many_warns_about_tasks_that_are_not_safe_to_retry(world: World, operator: Client, monkeypatch):
    world.failed()
    world.failed_safely()

    for form_tasks_max in (10, 0):
        monkeypatch.setattr(bulk_selection, "FORM_TASKS_MAX", form_tasks_max)
        assert "1 task is not marked as safe to retry" in text(operator.get(url("bulk", "replay")))


def test_canceling_many_mentions_outboxes_only_if_it_covers_them(world: World, operator: Client):
    task, page = world.ready(), url("bulk", "cancel")

    assert "still in an outbox" in text(operator.get(f"{page}?state__exact=READY"))
    assert "still in an outbox" not in text(operator.get(f"{page}?task_id__in={task.pk}"))
