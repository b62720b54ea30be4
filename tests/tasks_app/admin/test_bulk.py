"""Bulk operations act once on the confirmed selection, in steps, with a result for each task."""

from typing import Any

import pytest
from django.core import signing
from django.db import OperationalError
from django.test import Client

from tasks_app.admin.task_actions import bulk_selection
from tasks_app.domain.controls import bulk_replay, replays
from tasks_app.domain.operators import bulk
from tasks_app.errors import IdempotencyConflict, InvalidArgument
from tasks_app.models import AuditEntry, BulkOperation, BulkVerb, Task
from tasks_app.states import REPLAYABLE
from tests.support.admin.bulk import confirm, confirmation, drawn, finished, kept
from tests.tasks_app.admin.world import BOSS, TASKS, World, task, text, url
from tests.tasks_app.concurrency import together
from tests.tasks_app.factories import change_queue, rows_of, snapshot


def run(bulk_id: str) -> bulk.Progress:
    return bulk.run(BOSS, bulk_id, is_over=lambda: False)


class TestTheConfirmation:
    def test_it_shows_what_would_be_acted_on_and_changes_nothing(self, world: World, operator):
        first, second = world.failed(), world.failed()
        world.ready()
        before = snapshot()
        page = text(operator.get(confirmation()))
        assert "2 tasks are selected" in page and first.task_id in page and second.task_id in page
        assert "BROKEN" in page
        assert snapshot() == before and not BulkOperation.objects.exists()

    def test_what_fails_after_it_was_drawn_is_not_acted_on(self, world: World, operator):
        seen = world.failed()
        form = drawn(operator, confirmation())
        later = world.failed()
        address = operator.post(confirmation(), form)["Location"]
        assert "1 of 1 replayed" in text(finished(operator, address))
        assert task(seen.task_id).replayed_as and not task(later.task_id).replayed_as

    def test_it_takes_what_a_list_shows_under_any_filter(self, world: World, operator):
        world.failed(priority=1)
        two = world.failed(priority=2)
        finished(operator, kept(operator, confirmation("dismiss", "?urgency=2")))
        assert [one.task_id for one in Task.objects.filter(dismissed_at__isnull=False)] == [two.task_id]

    def test_what_does_not_fit_is_not_selected(self, world: World, operator):
        world.ready(), world.unknown()
        for action in ("replay", "dismiss"):
            assert "No matching task can be" in text(operator.get(confirmation(action, "")))

    @pytest.mark.smoke
    def test_sent_twice_it_is_one_operation_with_one_entry(self, world: World, operator):
        world.failed()
        form = drawn(operator, confirmation())
        first, second = (operator.post(confirmation(), form)["Location"] for _ in range(2))
        assert first == second
        (entry,) = rows_of("orbit_audit_entry", "object_type = 'bulk'")
        assert (entry.actor, entry.action, entry.reason) == (operator.user.username, "tasks.bulk_replay", "mended")

    def test_sent_twice_at_once_it_is_one_operation(self, world: World):
        seen = world.failed()
        found = together([lambda: confirm(BulkVerb.REPLAY, seen)] * 4)
        assert found == [str(BulkOperation.objects.get().bulk_id)] * 4

    def test_what_is_wrong_is_reported_and_keeps_nothing(self, world: World, operator):
        world.failed()
        form = drawn(operator, confirmation())
        for wrong in ({"reason": " "}, {"reason": "x" * 1001}, {"priority": "10"}):
            page = text(operator.post(confirmation(), {**form, **wrong}))
            assert "orbit-error" in page and "1 task is selected" in page
        assert not BulkOperation.objects.exists()

    def test_a_selection_that_was_tampered_with_or_is_another_ones_is_refused(self, world: World, operator, client_of):
        world.failed()
        form = drawn(operator, confirmation())
        for sender, sent, action in (
            (operator, {**form, "drawn": form["drawn"] + "x"}, "replay"),
            (client_of("operator"), form, "replay"),
            (operator, form, "dismiss"),
        ):
            assert sender.post(confirmation(action), sent).status_code == 403
        assert not BulkOperation.objects.exists()

    def test_a_page_that_is_too_old_is_drawn_again(self, world: World, operator, monkeypatch):
        world.failed()
        form = drawn(operator, confirmation())
        monkeypatch.setattr(bulk_selection, "FORM_SECONDS_MAX", -1)
        assert "The page had expired" in text(operator.post(confirmation(), form))
        assert not BulkOperation.objects.exists()
        assert signing.loads(form["drawn"], salt=bulk_selection.SALT)[1] == "REPLAY"

    def test_more_than_an_operation_takes_is_said(self, world: World, operator, monkeypatch):
        first, second = world.failed(), world.failed()
        monkeypatch.setattr(bulk, "SELECTED_MAX", 1)
        monkeypatch.setattr(bulk_selection, "FORM_TASKS_MAX", 1)
        page = text(operator.get(confirmation()))
        assert "2 tasks are selected" in page and "for the other 1." in page
        page = text(finished(operator, kept(operator, confirmation())))
        assert "did not fit into this operation: 1." in page
        assert task(first.task_id).replayed_as and not task(second.task_id).replayed_as

    def test_an_unknown_action_is_not_found(self, administrator):
        assert administrator.get(confirmation("delete")).status_code == 404

    def test_a_viewer_gets_neither_the_page_nor_the_button_nor_the_run(self, world: World, viewer, operator):
        world.failed()
        confirmations = [confirmation("replay"), confirmation("dismiss")]
        operations = [kept(operator, address) for address in confirmations]
        before = snapshot()
        for address in confirmations + operations:
            assert viewer.get(address).status_code == viewer.post(address, {"drawn": "x"}).status_code == 403
        assert "all that match" not in text(viewer.get(TASKS))
        assert "all that match" in text(operator.get(TASKS))
        assert snapshot() == before


class TestTheRun:
    def test_a_get_changes_nothing_and_a_node_does_all_once(self, world: World, operator):
        world.failed(), world.failed()
        address = kept(operator, confirmation())
        assert "0 of 2 replayed" in text(operator.get(address))
        assert len(rows_of("orbit_task")) == 2
        for _ in range(2):
            assert "2 of 2 replayed" in text(finished(operator, address))
        assert len(rows_of("orbit_task")) == 4

    def test_each_task_has_its_result(self, world: World, operator):
        world.failed(), world.failed()
        address = kept(operator, confirmation())
        change_queue(world.tenant, max_unfinished=1)
        page = text(finished(operator, address))
        assert "1 of 2 replayed" in page and "Skipped (1)" in page and "limit reached" in page
        (row,) = BulkOperation.objects.all()
        assert (row.selected, row.done, row.refused) == (2, 1, 1)

    def test_a_priority_is_that_of_the_new_tasks(self, world: World, operator):
        seen = world.failed()
        finished(operator, kept(operator, confirmation(), priority="7"))
        assert task(task(seen.task_id).replayed_as).priority == 7

    def test_a_dismissal_names_the_revision_that_was_seen(self, world: World):
        changed, same = world.failed(), world.failed()
        changed.revision -= 1
        operation = run(confirm(BulkVerb.DISMISS, changed, same))
        assert (operation.done, operation.refused) == (1, 1)
        assert task(same.task_id).dismissed_at and not task(changed.task_id).dismissed_at

    def test_a_task_done_but_not_noted_is_noted_by_the_next_run(self, world: World, monkeypatch):
        seen = world.failed()
        bulk_id = confirm(BulkVerb.REPLAY, seen)

        def dies(bulk_id: str, *batch: Any) -> Any:
            raise KeyboardInterrupt

        with monkeypatch.context() as patched:
            patched.setattr(bulk, "_store", dies)
            with pytest.raises(KeyboardInterrupt):
                run(bulk_id)
        assert bulk.get(BOSS, bulk_id).operation.results == "{}" and len(rows_of("orbit_task")) == 2
        assert bulk.results_of(run(bulk_id)) == {seen.task_id: (True, task(seen.task_id).replayed_as)}
        assert len(rows_of("orbit_task")) == 2

    def test_a_task_whose_row_stays_locked_stops_the_run_and_is_tried_again(self, world: World, monkeypatch):
        seen = [world.failed() for _ in range(3)]
        bulk_id = confirm(BulkVerb.DISMISS, *seen)
        dismiss = replays.dismiss_together

        def busy(principal: Any, revisions: dict[str, int], **more: Any) -> Any:
            if seen[1].task_id in revisions:
                raise OperationalError(1205, "Lock wait timeout exceeded; try restarting transaction")
            return dismiss(principal, revisions, **more)

        with monkeypatch.context() as patched:
            patched.setattr(replays, "dismiss_together", busy)
            assert list(bulk.results_of(run(bulk_id)).values()) == [(True, ""), None, None]
        assert run(bulk_id).done == 3

    def test_results_are_noted_by_batch(self, world: World, monkeypatch):
        seen = [world.failed() for _ in range(3)]
        monkeypatch.setattr(bulk, "BATCH_MAX", 1)
        bulk_id = confirm(BulkVerb.DISMISS, *seen)
        steps = iter([False, True])
        assert bulk.run(BOSS, bulk_id, is_over=lambda: next(steps)).done == 1
        assert run(bulk_id).done == 3


class TestWhatIsRefused:
    def test_nothing_and_too_much(self, database: None, monkeypatch):
        monkeypatch.setattr(bulk, "SELECTED_MAX", 1)
        for seen in ({}, {"a" * 32: 1}, {"a" * 32: 1, "b" * 32: 1}):
            with pytest.raises(InvalidArgument):
                bulk.confirm(BOSS, BulkVerb.REPLAY, seen, key="k", reason="r")

    def test_a_key_that_means_something_else(self, world: World):
        seen = world.failed()
        confirm(BulkVerb.REPLAY, seen)
        with pytest.raises(IdempotencyConflict):
            confirm(BulkVerb.DISMISS, seen)

    def test_an_operation_that_is_none(self, administrator):
        assert administrator.post(url("bulk_operation", "f" * 32)).status_code == 404


class TestTheSelected:
    def tick(self, client: Client, action: str, *ticked: Task) -> Any:
        return client.post(TASKS, {"action": action, "_selected_action": [one.task_id for one in ticked]})

    def test_ticked_rows_lead_to_the_page_that_asks_and_nothing_happens(self, world: World, operator):
        one, two, other = world.failed(), world.failed(), world.failed()
        before = snapshot()
        page = text(operator.get(self.tick(operator, "replay_selected", one, two)["Location"]))
        assert "2 tasks are selected" in page and other.task_id not in page
        assert snapshot() == before

    def test_who_may_not_is_offered_nothing_and_leads_nowhere(self, world: World, viewer):
        seen = world.failed()
        assert "replay_selected" not in text(viewer.get(TASKS))
        answer = self.tick(viewer, "replay_selected", seen)
        assert "bulk" not in answer.get("Location", "")


def test_a_replay_skips_a_task_that_was_dismissed_since_and_gives_the_others_its_reason(world: World):
    kept, dismissed = world.failed(), world.failed()
    bulk_id = confirm(BulkVerb.REPLAY, kept, dismissed)
    replays.dismiss(
        world.tenant.principal, dismissed.task_id, revision=dismissed.revision, reason="no", actor=BOSS.actor
    )

    progress = run(bulk_id)

    assert (progress.done, progress.refused, task(dismissed.task_id).replayed_as) == (1, 1, None)
    assert AuditEntry.objects.get(action="task.replayed", object_id=kept.task_id).reason == "r"


def test_a_large_replay_leaves_out_a_task_that_was_dismissed_while_its_page_was_open(
    world: World, operator, monkeypatch
):
    monkeypatch.setattr(bulk_selection, "FORM_TASKS_MAX", 1)
    other, dismissed, page = world.failed(), world.failed(), confirmation(query="?state__exact=FAILED")
    form = drawn(operator, page)
    replays.dismiss(
        world.tenant.principal, dismissed.task_id, revision=dismissed.revision, reason="no", actor=BOSS.actor
    )

    finished(operator, operator.post(page, form)["Location"])

    assert task(other.task_id).replayed_as and not task(dismissed.task_id).replayed_as


@pytest.mark.each_engine
def test_the_site_and_the_api_select_the_same_tasks_for_a_replay(world: World, operator):
    principal, dismissed, undone = world.tenant.principal, world.failed(), world.retried()
    replays.dismiss(principal, dismissed.task_id, revision=dismissed.revision, reason="no", actor=BOSS.actor)
    replays.undo(principal, undone.task_id, actor=BOSS.actor)

    assert "1 task is selected" in text(operator.get(confirmation(query="")))
    criteria = bulk_replay.ReplayCriteria(world.tenant.queue_id, REPLAYABLE)
    items = bulk_replay.replay_many(principal, criteria, key="k", is_over=lambda: False)
    assert [item.source_task_id for item in items] == [undone.task_id]
