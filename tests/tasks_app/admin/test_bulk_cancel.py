"""Canceling all matching tasks in the admin site, and bulk operations that are too large for one form."""

from dataclasses import replace

import pytest

from tasks_app.admin.task_actions import bulk_operations, bulk_selection
from tasks_app.contract.rulings import Report
from tasks_app.domain.operators import bulk
from tasks_app.errors import NotFound
from tasks_app.models import AuditEntry, BulkOperation, BulkVerb, Task
from tests.support.admin.bulk import confirm, confirmation, drawn, finished, kept
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import BOSS, TASKS, World, detail, task, text, url

EVERYTHING = "/admin/tasks_app/task/bulk/cancel/"


def canceled() -> set[str]:
    return set(Task.objects.filter(state="CANCELED").values_list("task_id", flat=True))


class TestCancel:
    def test_it_cancels_the_matches_and_audits_each_with_the_user(self, world: World, operator):
        running = world.started(priority=2)
        queued, _other = world.ready(priority=2), world.ready(priority=1)
        assert f"{EVERYTHING}?urgency=2" in text(operator.get(TASKS, {"urgency": "2"}))

        page = text(finished(operator, kept(operator, f"{EVERYTHING}?urgency=2")))

        assert "1 of 2 canceled" in page and "Asked to stop" in page
        assert canceled() == {queued.task_id} and f.row(running).cancel_requested_at is not None
        entries = AuditEntry.objects.filter(actor=operator.user.username, reason="mended")
        assert sorted(entry.action for entry in entries) == ["task.cancel", "task.cancel", "tasks.bulk_cancel"]

    def test_finished_tasks_are_not_selected(self, world: World, operator):
        world.failed()
        assert "No matching task can be canceled" in text(operator.get(EVERYTHING))

    def test_the_form_proposes_to_cancel_the_children(self, world: World, operator):
        world.ready()
        assert operator.get(EVERYTHING).context["form"]["children"].value() is True

    def test_a_task_that_finished_in_the_meantime_is_reported_as_skipped(self, world: World, operator):
        running = world.started()
        address = kept(operator, EVERYTHING)
        f.finish(running, Report.SUCCEEDED)
        page = text(finished(operator, address))
        assert "0 of 1 canceled" in page and "had already finished" in page

    @pytest.mark.parametrize("with_children", [False, True])
    def test_it_warns_about_children_and_cancels_them_on_request(self, world: World, operator, with_children: bool):
        parent = world.started()
        child_ids = [f.submit_child(world.tenant, parent) for _ in range(2)]
        f.wait(parent, children=True)
        address = f"{EVERYTHING}?state__exact=SCHEDULED"
        assert "2 unfinished children" in text(operator.get(address))

        response = finished(operator, kept(operator, address, children="on" if with_children else ""))

        assert canceled() == {f.id_of(parent), *(child_ids if with_children else ())}
        assert response.context["progress"].children_canceled == (2 if with_children else 0)

    def test_a_viewer_cannot_cancel(self, world: World, viewer, operator):
        world.ready()
        for address in (EVERYTHING, kept(operator, EVERYTHING)):
            assert viewer.get(address).status_code == viewer.post(address).status_code == 403
        assert EVERYTHING not in text(viewer.get(TASKS)) and not canceled()

    def test_ticked_tasks_lead_to_the_confirmation(self, world: World, operator):
        ticked, _other = world.ready(), world.ready()
        response = operator.post(TASKS, {"action": "cancel_selected", "_selected_action": [ticked.task_id]})
        finished(operator, kept(operator, response["Location"]))
        assert canceled() == {ticked.task_id}

    def test_a_form_sent_again_with_other_values_can_be_confirmed_afresh(self, world: World, operator):
        world.ready()
        form = drawn(operator, EVERYTHING)
        operator.post(EVERYTHING, form)
        response = operator.post(EVERYTHING, {**form, "children": "on"})
        assert "already sent with other values" in text(response)
        assert response.context["form"].initial["drawn"] != form["drawn"]


def test_replaying_a_prefix_search_covers_dead_letters_behind_many_other_matches(world: World, operator):
    f.submit_together(world.tenant, *({"key": f"order-{n:03}", "delay_ms": 3_600_000} for n in range(205)))
    world.failed(key="order-900"), world.failed(key="order-901")
    other = world.failed(key="invoice-1")
    finished(operator, kept(operator, confirmation("replay", "?attention=DEAD&q=order-")))
    assert [one.task_id for one in Task.objects.filter(attention="DEAD")] == [other.task_id]


class TestLargeSelections:
    @pytest.fixture(autouse=True)
    def small_limits(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(bulk_selection, "FORM_TASKS_MAX", 2)
        monkeypatch.setattr(bulk, "PART_MAX", 2)

    def test_one_operation_cancels_all_matches_but_no_later_task(self, world: World, operator):
        task_ids = f.submit_many(world.tenant, 5)
        assert "5 tasks are selected" in text(operator.get(EVERYTHING))
        form = drawn(operator, EVERYTHING)
        world.ready()

        address = operator.post(EVERYTHING, form)["Location"]

        assert "5 of 5 canceled" in text(finished(operator, address)) and canceled() == set(task_ids)
        assert operator.post(EVERYTHING, form)["Location"] == address
        listed = operator.get(url("bulkoperation_changelist"))
        (operation,) = listed.context["cl"].result_list
        assert "5 of 5 done" in text(listed) and "5 of 5 canceled" in text(operator.get(detail(operation)))

    @pytest.mark.parametrize("action", ["replay", "dismiss"])
    def test_all_dead_letters_are_handled_but_no_later_one(self, world: World, operator, action: str):
        world.failed(), world.failed(), world.failed()
        later = world.started()
        form = drawn(operator, confirmation(action))
        f.finish(later, Report.FAILED)

        finished(operator, operator.post(confirmation(action), form)["Location"])

        assert [one.task_id for one in Task.objects.filter(attention="DEAD")] == [f.id_of(later)]

    def test_a_search_does_not_change_its_meaning_after_the_confirmation(self, world: World, operator):
        term, named = "d" * 32, world.ready().pk
        world.ready(key=f"{term}-cleanup")
        f.submit_many(world.tenant, 3, resource_key=term)
        Task.objects.filter(pk=named).update(reference=term)
        form = drawn(operator, f"{EVERYTHING}?q={term}")
        Task.objects.update(reference=None)  # The term is no longer an ID, so the search covers key prefixes too.

        response = operator.post(f"{EVERYTHING}?q={term}", form)

        assert response.status_code == 200 and not BulkOperation.objects.exists()
        assert operator.get(f"{EVERYTHING}?q={term}").context["count"] == 4

    def test_the_form_is_valid_only_for_its_filter(self, world: World, operator):
        f.submit_many(world.tenant, 3, priority=2)
        assert operator.post(EVERYTHING, drawn(operator, f"{EVERYTHING}?urgency=2")).status_code == 403
        assert not BulkOperation.objects.exists()

    def test_every_result_is_on_a_page_and_skipped_ones_can_be_listed(self, world: World, operator, monkeypatch):
        monkeypatch.setattr(bulk_operations, "RESULTS_PER_PAGE", 3)
        offers = [world.started() for _ in range(5)]
        address = kept(operator, EVERYTHING)
        f.finish(offers[4], Report.SUCCEEDED)
        finished(operator, address)

        def shown(**query: str) -> list[str]:
            return [task_id for task_id, *_ in operator.get(address, query).context["rows"]]

        assert shown() + shown(page="2") == [f.id_of(offer) for offer in offers]
        assert shown(show="skipped") == [f.id_of(offers[4])]
        assert shown(page="😀") == shown()
        assert operator.get(url("bulk_operation", "😀")).status_code == 404

    def test_a_restricted_operator_cannot_run_it_if_any_part_has_a_foreign_task(self, world: World):
        bulk_id = confirm(BulkVerb.CANCEL, world.ready(), world.ready(), task(f.submit(f.make_tenant())))
        restricted = replace(BOSS, application_ids=frozenset({world.tenant.application_id}))
        with pytest.raises(NotFound):
            bulk.run(restricted, bulk_id, is_over=lambda: False)
        assert not canceled()
