"""The ten invariants of docs/lifecycle/operation-intents.md and what follows from them, each by name.

Here the domain runs in this process, with real transactions and a real upstream
over sockets; `test_lifecycle_over_sockets.py` shows the same through a server and a storage node, `test_crashes.py`
with processes that are killed.
"""

from collections import Counter
from dataclasses import replace
from functools import partial

import pytest
from django.db import DatabaseError

from lifecycle_app.domain import creation, metering, notifications, operations, recovery, storage_nodes
from lifecycle_app.domain.ownership import Owner
from lifecycle_app.models import Delivery, Favorite, LifecycleTask, Notification, OperationIntent
from lifecycle_app.states import (
    COMMANDS,
    AckResult,
    CommandAction,
    Decision,
    DisplayStatus,
    IntentState,
    StorageProtocol,
)
from tasks_app.databases.transactions import run_transaction
from tasks_app.errors import AlreadyExists, FailedPrecondition, UpstreamFailed
from tests.lifecycle_app.site import ACTOR, GID, Site, alive, confirm, database_fails, failure, new_id, progress
from tests.tasks_app.concurrency import together
from tests.tasks_app.factories import rows_of

S = IntentState


def orphaned(site: Site, gid: int, state: IntentState) -> OperationIntent:
    """A generation whose process died in `state`: RESERVED before the call, SUBMITTING around it."""
    dead = Owner(site.owner.node_id, new_id())
    creation.Generation(site.namespace_id, gid, "n", "ana", dead, ACTOR)._reserve()
    site.put(gid, state=state)
    return site.intent(gid)


class TestOneLiveIntentPerGid:
    """1. A gid has only one live intent."""

    def test_six_threads_create_one_gid_the_upstream_is_asked_once_and_there_is_one_row(self, site: Site):
        """Six threads create the same gid. The upstream gets one submission, and there is at most one task row."""
        answers = together([partial(site.create, GID, requester=f"requester {number}") for number in range(6)])
        assert answers.count(S.SUBMITTED) == 1
        assert sum(isinstance(answer, AlreadyExists) for answer in answers) == 5
        assert site.play.submits(GID) == 1
        assert LifecycleTask.objects.count() == OperationIntent.objects.count() == len(site.usage(GID)) == 1

    @pytest.mark.parametrize("state", [S.RESERVED, S.SUBMITTING])
    def test_a_create_on_a_generation_that_is_under_way_is_refused_with_its_state(self, site: Site, state):
        orphaned(site, GID, state)
        with pytest.raises(AlreadyExists) as refused:
            site.create(GID)
        assert refused.value.details[0]["state"] == state.value


class TestSideEffectOnlyAfterTheIntent:
    """2. The upstream is called only after the intent is stored."""

    def test_intent_and_placeholder_are_there_before_the_upstream_is_asked_and_submitting_before_submit(
        self, site: Site
    ):
        """The intent and its placeholder row precede the upstream's POST, and SUBMITTING precedes the submission."""
        seen = []

        def look() -> None:
            seen.append((site.state(GID), site.shown(GID)))

        site.create(GID, upstream=site.play.meanwhile(prepare=look, submit=look))
        assert seen == [("RESERVED", "SUBMITTING"), ("SUBMITTING", "SUBMITTING")]

    def test_prepare_only_reads(self, site: Site):
        site.submitted(GID)
        assert site.play.asked() == [("prepare", "7"), ("submit", "7")]


class TestNothingIsSentAgainAfterSubmitting:
    """3. After SUBMITTING, nothing is sent again automatically."""

    @pytest.mark.parametrize(
        "word",
        ["slow:3000", "drop_before_effect", "drop_after_effect", "error", "garbage", "cut",
         "redirect", "accepted_202", "array"],
    )  # fmt: skip
    def test_a_lost_outcome_is_unknown_and_a_second_click_asks_nobody(self, site: Site, word):
        """A timeout of the upstream leads to UNKNOWN. Creating the operation again sends no second POST."""
        upstream = replace(site.play.adapter, timeout_ms=1000) if word.startswith("slow") else None
        intent = site.unknown(GID, word, upstream=upstream)
        assert site.shown(GID) == "SUBMIT_UNKNOWN"
        with pytest.raises(AlreadyExists) as refused:
            site.create(GID)
        assert refused.value.details[0]["state"] == "UNKNOWN"
        assert site.play.submits(GID) == 1
        assert site.intent(GID).operation_id == intent.operation_id
        assert site.usage(GID) == []

    def test_the_evidence_says_what_was_asked_and_what_came_back(self, site: Site):
        site.unknown(GID, "error_after_effect")
        evidence = site.evidence(GID)
        assert [(e["kind"], e["request"], e["status"]) for e in evidence] == [("SUBMIT", "POST /submissions", 503)]
        assert "broken" in evidence[0]["answer"]
        assert evidence[0]["at"].endswith("Z")

    def test_recovery_judges_an_interrupted_submitting_unknown_and_releases_what_was_only_reserved(self, site: Site):
        """A restart makes an interrupted SUBMITTING operation and its task row UNKNOWN, and releases RESERVED ones.

        It changes no operationId, and sends nothing again.
        """
        submitting = orphaned(site, 1, S.SUBMITTING)
        orphaned(site, 2, S.RESERVED)
        asked = site.play.asked()
        assert site.recover() == {"unknown": 1, "released": 1}
        assert (site.state(1), site.shown(1)) == ("UNKNOWN", "SUBMIT_UNKNOWN")
        assert site.intent(1).operation_id == submitting.operation_id
        assert site.has_nothing(2)
        assert site.play.asked() == asked
        evidence = site.evidence(1)
        assert evidence[-1]["kind"] == "RECOVERED"
        assert evidence[-1]["owner"] == site.owner.node_id

    def test_recovery_twice_changes_nothing_more(self, site: Site):
        orphaned(site, 1, S.SUBMITTING)
        site.recover()
        before = rows_of("orbit_operation_intent")
        assert site.recover().total() == 0
        assert rows_of("orbit_operation_intent") == before


class TestNoTaskWithoutMetering:
    """4. The task row and the weekly usage are written in one short transaction, and counted once."""

    def test_row_state_and_metering_are_one_transaction(self, site: Site):
        site.play.will("prepare", GID, "size:12")
        intent = site.submitted(GID)
        (entry,) = site.usage(GID)
        assert (entry.operation_id, entry.quantity, entry.requester) == (intent.operation_id, 12, "ana")
        assert site.used() == 12
        assert intent.submitted_at is not None

    def test_a_metering_failure_rolls_everything_back_and_leaves_it_unknown(self, site: Site, points):
        """If the usage cannot be written, the transaction rolls back. The task stays UNKNOWN and can be reconciled."""

        points.once("lifecycle.metered", database_fails)
        assert site.create(GID) is S.UNKNOWN
        assert (site.state(GID), site.shown(GID)) == ("UNKNOWN", "SUBMIT_UNKNOWN")
        assert site.usage(GID) == [] and site.used() == 0
        evidence = site.evidence(GID)
        assert evidence[0]["result"] == "ACCEPTED"  # the operator sees what the upstream said
        site.reconcile(GID, Decision.SUBMITTED)
        assert len(site.usage(GID)) == 1 and site.used() == 1

    def test_writing_it_down_again_does_not_meter_again(self, site: Site):
        """Storing the same submission twice counts it once."""
        intent = site.submitted(GID)
        for _ in range(3):
            run_transaction(lambda tx: metering.record_usage(tx, intent, site.row(GID)))
        assert len(site.usage(GID)) == 1
        assert site.used() == 1

    def test_a_generation_that_was_deleted_or_replaced_meanwhile_is_not_revived(self, site: Site):
        """A submission is stored only for its own generation, so it cannot revive a deleted or recreated gid."""

        def forget(gid: int) -> None:
            """While the call is open, an operator decides that it was not submitted."""
            site.take_for_dead(gid)
            site.reconcile(gid, Decision.NOT_SUBMITTED)

        with pytest.raises(FailedPrecondition):
            site.create(1, upstream=site.play.meanwhile(submit=lambda: forget(1)))
        assert site.has_nothing(1) and site.usage(1) == []
        assert site.audited(1)[-1] == "operation.late_answer"

        with pytest.raises(FailedPrecondition):
            site.create(2, upstream=site.play.meanwhile(submit=lambda: (forget(2), site.create(2, requester="second"))))
        assert site.row(2).requester == "second"
        assert [entry.requester for entry in site.usage(2)] == ["second"]

    def test_the_answer_of_an_owner_that_was_only_slow_still_counts(self, site: Site):
        """The owner was taken for dead and its intent judged UNKNOWN; its certain answer settles it after all."""
        assert site.create(GID, upstream=site.play.meanwhile(submit=lambda: site.take_for_dead(GID))) is S.SUBMITTED
        assert site.audited(GID)[-2:] == ["operation.recover", "operation.submitted"]
        assert (site.state(GID), site.play.submits(GID), len(site.usage(GID))) == ("SUBMITTED", 1, 1)


class TestAFailedDeleteKeepsTheRecord:
    """5. A failed deletion keeps the records."""

    def test_failure_keeps_row_and_intent_retry_has_the_same_id_success_clears_all_but_the_tombstone(self, site: Site):
        """A retry reuses the deletion's ID. Success removes the favorites and the row, and leaves a tombstone."""
        _, node = site.delivered(GID)
        operations.add_favorite(site.namespace_id, GID, "ana")
        delete_id = site.delete(GID)
        assert delete_id is not None
        (command,) = site.commands(node)
        assert (command.action, command.operation_id) == (CommandAction.DELETE, delete_id)

        assert site.report(node, failure(GID, delete_id)) is AckResult.APPLIED
        assert (site.state(GID), site.shown(GID)) == ("DELETE_PENDING", "DELETE_FAILED")
        assert site.intent(GID).delete_operation_id == delete_id
        assert site.commands(node) == []  # not again by itself

        assert site.delete(GID) == delete_id
        assert site.shown(GID) == "DELETE_PENDING"
        assert [command.operation_id for command in site.commands(node)] == [delete_id]

        assert site.report(node, confirm(GID, delete_id)) is AckResult.APPLIED
        assert site.state(GID) == "DELETED"
        assert not site.has_row(GID)
        assert Favorite.objects.count() == 0
        assert site.intent(GID).delete_operation_id == delete_id

    def test_another_delete_id_does_not_complete_the_delete(self, site: Site):
        """A confirmation with another deletion's ID does not complete the deletion."""
        operation_id, node = site.delivered(GID)
        site.delete(GID)
        for wrong in (operation_id, new_id(), None):
            assert site.report(node, confirm(GID, wrong)) is AckResult.IGNORED
            assert (site.state(GID), site.shown(GID)) == ("DELETE_PENDING", "DELETE_PENDING")

    @pytest.mark.parametrize("state", [S.RESERVED, S.SUBMITTING])
    def test_what_is_being_submitted_cannot_be_deleted(self, site: Site, state):
        """A task that is RESERVED or SUBMITTING cannot be deleted."""
        orphaned(site, GID, state)
        with pytest.raises(FailedPrecondition) as refused:
            site.delete(GID)
        assert refused.value.details[0]["state"] == state.value
        assert site.state(GID) == state.value

    def test_a_release_clears_only_the_generation_it_names(self, site: Site):
        """Releasing a reservation removes only the record and placeholder row of the matching generation."""

        orphaned(site, GID, S.RESERVED)
        stale = creation.Generation(site.namespace_id, GID, "n", "ana", site.owner, ACTOR)
        stale._release(S.RESERVED)
        assert site.state(GID) == "RESERVED" and site.has_row(GID)


class TestReportsAdvanceByRevisionAndGeneration:
    """6. Reports apply in the order of their revisions, and belong to the generation of their operationId."""

    def test_a_late_report_of_an_old_generation_changes_nothing(self, site: Site):
        """A late report of an old generation is dropped, and does not change the current task."""
        old = site.deleted(GID)
        new_operation_id, node = site.delivered(GID)
        assert site.report(node, progress(GID, old.operation_id, 4), revision=99) is AckResult.IGNORED
        assert site.report(node, confirm(GID, old.delete_operation_id)) is AckResult.IGNORED
        assert (site.state(GID), site.shown(GID)) == ("SUBMITTED", "SUBMITTED")
        assert site.intent(GID).operation_id == new_operation_id

    def test_a_tombstone_ignores_everything_and_only_a_create_with_a_new_id_brings_it_back(self, site: Site):
        """A tombstone ignores all reports for good. Only a CREATE, with a new operationId, brings the gid back."""
        dead = site.deleted(GID)
        node = site.connect()
        for operation_id in (dead.operation_id, dead.delete_operation_id, None):
            assert site.report(node, progress(GID, operation_id, 4), revision=10**6) is AckResult.IGNORED
            assert site.report(node, confirm(GID, operation_id)) is AckResult.IGNORED
        assert site.state(GID) == "DELETED" and not site.has_row(GID)
        new = site.submitted(GID)
        assert new.operation_id not in (dead.operation_id, dead.delete_operation_id)
        assert new.intent_id == dead.intent_id
        assert (new.last_revision, new.delete_operation_id, new.tombstone) == (0, None, None)
        assert {entry.operation_id for entry in site.usage(GID)} == {dead.operation_id, new.operation_id}

    def test_a_new_generation_that_comes_to_nothing_leaves_the_tombstone(self, site: Site):
        dead = site.deleted(GID)
        before = rows_of("orbit_operation_intent")[0]
        site.play.will("submit", GID, "refuse")
        with pytest.raises(UpstreamFailed):
            site.create(GID)
        after = rows_of("orbit_operation_intent")[0]
        assert after.updated_at > before.updated_at
        after.updated_at = before.updated_at
        for owned in ("owner_node_id", "owner_incarnation", "evidence"):
            setattr(after, owned, getattr(before, owned))
        assert after == before
        assert site.intent(GID).operation_id == dead.operation_id

    def test_consecutive_reports_of_an_old_node_without_operation_id_are_accepted_those_of_a_v2_generation_are_not(
        self, site: Site
    ):
        """An old node may keep reporting without operationId, but a known v2 generation refuses such a report."""
        site.submitted(1)
        old = site.connect("old", protocol=StorageProtocol.LEGACY)
        assert site.commands(old, StorageProtocol.LEGACY)
        assert site.intent(1).legacy is True
        for status, shown in ((1, "DOWNLOADING"), (2, "WAITING_COMPRESSION"), (4, "COMPLETE")):
            site.report(old, progress(1, None, status), revision=None, report_id=None)
            assert site.shown(1) == shown

        storage_nodes.disconnected(old)
        site.submitted(2)
        new = site.connect("new")
        assert site.commands(new)
        assert site.report(new, progress(2, None), revision=1) is AckResult.IGNORED
        assert site.shown(2) == "SUBMITTED"

    def test_stale_revision_missing_operation_id_and_pending_delete_are_dropped_an_unknown_gid_is_acknowledged(
        self, site: Site
    ):
        """A stale revision, a missing operationId or a pending deletion drops a report.

        An unknown gid is ignored, but acknowledged.
        """
        operation_id, node = site.delivered(GID)
        site.report(node, progress(GID, operation_id, 2), revision=5)
        assert site.report(node, progress(GID, operation_id, 4), revision=5) is AckResult.IGNORED
        assert site.report(node, progress(GID, operation_id, 4), revision=4) is AckResult.IGNORED
        assert site.report(node, progress(GID, None, 4), revision=6) is AckResult.IGNORED
        assert site.shown(GID) == "WAITING_COMPRESSION"
        site.delete(GID)
        assert site.report(node, progress(GID, operation_id, 4), revision=7) is AckResult.IGNORED
        assert site.shown(GID) == "DELETE_PENDING"
        assert site.report(node, progress(99, operation_id)) is AckResult.IGNORED
        assert not site.has_intent(99)

    def test_a_row_from_before_gets_one_generation_and_keeps_what_it_showed(self, site: Site):
        """A legacy task has no operation. Its first report creates a generation, and keeps the task's state."""
        for gid, said in ((1, new_id()), (2, None)):
            site.old_row(gid, status="DOWNLOADING", progress=30)
            node = site.connect()
            assert site.report(node, progress(gid, said, 2), revision=1) is AckResult.APPLIED
            intent = site.intent(gid)
            assert intent.legacy is True and intent.state == "SUBMITTED"
            assert said in (None, intent.operation_id)
            assert site.report(node, progress(gid, said, 3), revision=2) is AckResult.APPLIED
            assert site.intent(gid).operation_id == intent.operation_id
            assert (site.shown(gid), site.row(gid).progress) == ("COMPRESSING", 30)
        assert site.used() == 0  # metered in its own time, not by Orbit


class TestAcknowledgedOnlyAfterTheCommit:
    """7. A receipt is sent only after the commit."""

    def test_nothing_is_acknowledged_when_the_database_fails(self, site: Site, points):
        """If the receipt cannot be stored, the report is not acknowledged."""
        operation_id, node = site.delivered(GID)

        points.once("lifecycle.report.before_commit", database_fails)
        entry = progress(GID, operation_id, 2)
        assert site.report(node, entry, report_id="r1") is None
        assert (site.shown(GID), site.intent(GID).last_revision) == ("SUBMITTED", 0)
        assert len(rows_of("orbit_report_receipt")) == 0
        assert site.report(node, entry, report_id="r1") is AckResult.APPLIED  # the node sends its snapshot again

    def test_a_repeat_is_acknowledged_and_notifies_nobody_twice(self, site: Site):
        """A repeated report causes no second notification."""
        operation_id, node = site.delivered(GID)
        entry = progress(GID, operation_id, 1)
        assert site.report(node, entry, report_id="r1") is AckResult.APPLIED
        for _ in range(3):
            assert site.report(node, entry, report_id="r1") is AckResult.DUPLICATE
        assert site.report(node, entry, report_id="r2", revision=2) is AckResult.APPLIED
        assert site.notified(GID) == ["SUBMITTED", "DOWNLOADING"]

    def test_the_same_report_on_two_connections_at_once_is_applied_once(self, site: Site):
        operation_id, node = site.delivered(GID)
        results = together([partial(site.report, node, progress(GID, operation_id, 1), report_id="same")] * 4)
        assert sorted(map(str, results)) == ["APPLIED", "DUPLICATE", "DUPLICATE", "DUPLICATE"]
        assert len(rows_of("orbit_report_receipt")) == 1

    def test_a_report_id_belongs_to_its_node(self, site: Site):
        operation_id, first = site.delivered(GID, "first")
        assert site.report(site.connect("second"), progress(99, None), report_id="r1") is AckResult.IGNORED
        assert site.report(first, progress(GID, operation_id), report_id="r1") is AckResult.APPLIED


class TestNotificationsAfterTheCommit:
    """8. Notifications and WebSocket messages are sent after the commit, by a separate executor."""

    def test_a_notification_is_a_row_of_the_same_transaction_and_no_call(self, site: Site, points, settings):
        settings.ORBIT = replace(settings.ORBIT, notify_url="http://127.0.0.1:9/notify")
        operation_id, node = site.delivered(GID)
        told = site.notified(GID)
        points.once("lifecycle.report.before_commit", database_fails)
        assert site.report(node, progress(GID, operation_id, 4)) is None
        assert site.notified(GID) == told
        assert [due.status for due in notifications.take_due()] == ["SUBMITTED"]

    def test_the_life_of_a_gid_is_reported_change_by_change(self, site: Site, settings):
        settings.ORBIT = replace(settings.ORBIT, notify_url="http://127.0.0.1/unused")
        operation_id, node = site.delivered(GID)
        for revision, status in ((1, 1), (2, 4), (3, 1), (4, 4)):
            site.report(node, progress(GID, operation_id, status), revision=revision)
        delete_id = site.delete(GID)
        site.report(node, failure(GID, delete_id))
        site.delete(GID)
        site.report(node, confirm(GID, delete_id))
        to_send = Notification.objects.filter(next_attempt_at__isnull=False).order_by("pk")
        assert [notification.status for notification in to_send] == [
            "SUBMITTED", "DOWNLOADING", "COMPLETE", "DOWNLOADING", "COMPLETE",
            "DELETE_PENDING", "DELETE_FAILED", "DELETE_PENDING", "DELETED",
        ]  # fmt: skip


class TestOnlyWhatIsCertainIsDispatched:
    """9. Nodes get only SUBMITTED tasks, and legacy tasks that were submitted before the migration."""

    @pytest.mark.parametrize("protocol", [StorageProtocol.V2, StorageProtocol.LEGACY])
    def test_what_is_refused_is_never_sent_and_does_not_become_an_old_message_either(self, site: Site, protocol):
        """A refused task, such as an UNKNOWN one, is never dispatched, not even as an old command without an ID."""
        site.unknown(1)
        orphaned(site, 2, S.RESERVED)
        orphaned(site, 3, S.SUBMITTING)
        site.deleted(4)
        node = site.connect(protocol=protocol)
        assert site.commands(node, protocol) == []
        assert [site.intent(gid).legacy for gid in (1, 2, 3)] == [False] * 3

    @pytest.mark.parametrize("state", [state for state in S if state is not S.SUBMITTED])
    def test_the_resolver_lets_nothing_else_be_downloaded(self, state):
        assert COMMANDS.get(state) is (CommandAction.DELETE if state is S.DELETE_PENDING else None)

    @pytest.mark.parametrize("status", [DisplayStatus.SUBMITTING, DisplayStatus.SUBMIT_UNKNOWN])
    def test_the_database_itself_refuses_an_uncertain_row_that_waits_for_delivery(self, site: Site, status):
        site.unknown(GID)
        with pytest.raises(DatabaseError):
            LifecycleTask.objects.filter(gid=GID).update(status=status.value, delivery=Delivery.WAITING.value)

    def test_a_row_is_sent_again_with_the_same_operation_id_until_its_first_applied_report(self, site: Site):
        """A redelivery or retry reuses the same operationId."""
        intent = site.submitted(GID)
        sent = []
        for _ in range(3):
            node = site.connect()
            sent += site.commands(node)
            assert site.commands(node) == []  # once per connection
        assert [(c.action, c.operation_id) for c in sent] == [(CommandAction.DOWNLOAD, intent.operation_id)] * 3
        site.report(node, progress(GID, intent.operation_id))
        assert site.commands(site.connect()) == []

    def test_what_was_submitted_before_the_migration_may_be_deleted_on_its_node(self, site: Site):
        site.old_row(GID)
        node = site.connect()
        assert site.commands(node) == []
        delete_id = site.delete(GID)
        assert [(c.action, c.operation_id) for c in site.commands(node)] == [(CommandAction.DELETE, delete_id)]


class TestStartUpOrder:
    """10. A server binds its handlers and recovers before it connects or redelivers. See also test_startup.py."""

    def test_recovery_is_of_earlier_incarnations_at_once_and_of_other_nodes_after_thirty_seconds(self, site: Site):
        orphaned(site, 1, S.SUBMITTING)
        for gid, seconds_ago in ((2, 5), (3, 25), (4, 31)):
            orphaned(site, gid, S.SUBMITTING)
            other = alive(seconds_ago=seconds_ago)
            site.put(gid, owner_node_id=other.node_id, owner_incarnation=other.incarnation)
        site.recover()
        assert [site.state(gid) for gid in (1, 2, 3, 4)] == ["UNKNOWN", "SUBMITTING", "SUBMITTING", "UNKNOWN"]

    def test_an_owner_that_is_alive_is_left_alone_by_its_own_process(self, site: Site):
        assert site.create(GID, upstream=site.play.meanwhile(submit=site.recover)) is S.SUBMITTED
        assert "operation.recover" not in site.audited(GID)

    def test_what_this_process_left_behind_is_an_orphan_too(self, site: Site, points):
        def fail() -> None:
            raise RuntimeError("a fault between two steps")

        points.once("lifecycle.create.submitting", fail)
        with pytest.raises(RuntimeError):
            site.create(GID)
        assert site.state(GID) == "SUBMITTING"
        assert site.recover()["unknown"] == 1

    def test_a_generation_that_began_since_the_orphan_was_seen_is_not_recovered(self, site: Site):
        """Seen, settled by somebody else, and created anew, all before its turn: the id that was seen decides."""
        seen = orphaned(site, GID, S.SUBMITTING)
        site.recover()
        site.reconcile(GID, Decision.NOT_SUBMITTED)
        living = orphaned(site, GID, S.SUBMITTING)  # as if it were in flight
        assert recovery._recover(seen, site.owner) is None
        assert site.state(GID) == "SUBMITTING"
        assert site.intent(GID).operation_id == living.operation_id

    def test_two_nodes_recover_at_once_and_each_intent_is_recovered_by_one(self, site: Site):
        for gid in range(1, 9):
            orphaned(site, gid, S.SUBMITTING)
        recovered = together([partial(recovery.sweep, owner) for owner in (site.owner, alive())])
        assert sum(recovered, Counter()) == {"unknown": 8}
        assert all(site.audited(gid)[-1] == "operation.recover" for gid in range(1, 9))
        assert all(site.audited(gid).count("operation.recover") == 1 for gid in range(1, 9))
