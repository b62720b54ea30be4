"""Reconcile: each decision in each state, what was seen, and why."""

import itertools

import pytest

from lifecycle_app.domain import storage_nodes
from lifecycle_app.states import DECISIONS, AckResult, Decision, IntentState, StorageProtocol
from tasks_app.errors import FailedPrecondition, RevisionConflict, UpstreamFailed
from tests.lifecycle_app.site import GID, Site, confirm, new_id, progress
from tests.tasks_app.factories import rows_of

S, D = IntentState, Decision


class TestUnknown:
    @pytest.mark.smoke
    def test_submitted_writes_row_metering_and_state_once(self, site: Site):
        site.play.will("prepare", GID, "size:5")
        intent = site.unknown(GID)
        site.reconcile(GID, D.SUBMITTED)
        assert (site.state(GID), site.shown(GID)) == ("SUBMITTED", "SUBMITTED")
        assert [(e.operation_id, e.quantity) for e in site.usage(GID)] == [(intent.operation_id, 5)]
        assert site.used() == 5
        with pytest.raises(RevisionConflict):
            site.reconcile(GID, D.SUBMITTED, state=S.UNKNOWN)
        assert site.used() == 5
        node = site.connect()
        assert [c.operation_id for c in site.commands(node)] == [intent.operation_id]

    def test_not_submitted_releases_intent_and_placeholder(self, site: Site):
        site.unknown(GID, "drop_before_effect")
        site.reconcile(GID, D.NOT_SUBMITTED)
        assert site.has_nothing(GID)
        assert site.usage(GID) == []
        assert site.submitted(GID)
        assert site.play.submits(GID) == 2  # two generations, one submit each

    def test_not_submitted_of_a_later_generation_leaves_the_tombstone(self, site: Site):
        dead = site.deleted(GID)
        site.unknown(GID)
        site.reconcile(GID, D.NOT_SUBMITTED)
        assert (site.state(GID), site.intent(GID).operation_id) == ("DELETED", dead.operation_id)

    @pytest.mark.parametrize(("word", "found"), [("drop_after_effect", True), ("drop_before_effect", False)])
    def test_lookup_asks_changes_nothing_and_is_kept_as_evidence(self, site: Site, word, found):
        intent = site.unknown(GID, word)
        looked_up = site.reconcile(GID, D.LOOKUP)
        assert looked_up.found is found
        after = site.intent(GID)
        assert (after.state, after.operation_id) == ("UNKNOWN", intent.operation_id)
        assert site.shown(GID) == "SUBMIT_UNKNOWN"
        entries = site.evidence(GID)
        assert [entry["kind"] for entry in entries] == ["SUBMIT", "LOOKUP"]
        assert entries[1]["found"] is found
        assert site.play.submits(GID) == 1

    def test_a_lookup_that_fails_says_so_and_decides_nothing(self, site: Site):
        site.unknown(GID)
        site.play.will("lookup", GID, "error")
        with pytest.raises(UpstreamFailed):
            site.reconcile(GID, D.LOOKUP)
        assert site.state(GID) == "UNKNOWN"


class TestReassign:
    @pytest.mark.parametrize("status", [1, 4], ids=["half downloaded", "complete"])
    def test_another_node_takes_the_row_over_and_delivery_restarts(self, site: Site, status: int):
        operation_id, first = site.delivered(GID, "first")
        site.report(first, progress(GID, operation_id, status, 60), revision=8)
        second = site.connect("second")
        site.reconcile(GID, D.REASSIGN)
        row = site.row(GID)
        assert (row.storage_node_id, row.progress, row.status) == (second.storage_node_id, 0, "SUBMITTED")
        assert site.intent(GID).last_revision == 0
        assert site.commands(first) == []
        assert [(c.action, c.operation_id) for c in site.commands(second)] == [("DOWNLOAD", operation_id)]
        assert site.report(first, progress(GID, operation_id, 4), revision=99) is AckResult.IGNORED
        assert site.report(second, progress(GID, operation_id, 1), revision=1) is AckResult.APPLIED
        assert site.shown(GID) == "DOWNLOADING"

    def test_a_legacy_row_that_goes_to_a_v2_node_is_legacy_no_more(self, site: Site):
        intent = site.submitted(GID)
        old = site.connect("old", protocol=StorageProtocol.LEGACY)
        site.commands(old, StorageProtocol.LEGACY)
        new = site.connect("new")
        site.reconcile(GID, D.REASSIGN)
        assert site.intent(GID).legacy is False
        assert site.commands(new)
        assert site.report(new, progress(GID, None)) is AckResult.IGNORED
        assert site.report(new, progress(GID, intent.operation_id), revision=2) is AckResult.APPLIED

    def test_without_another_node_nothing_changes(self, site: Site):
        site.delivered(GID, "first")
        storage_nodes.disconnected(site.connect("second"))
        before = rows_of("orbit_lifecycle_task")
        with pytest.raises(FailedPrecondition, match="no other storage node"):
            site.reconcile(GID, D.REASSIGN)
        assert rows_of("orbit_lifecycle_task") == before


class TestWhatWasSeen:
    @pytest.mark.parametrize("state", [S.UNKNOWN, S.SUBMITTED, S.DELETE_PENDING, S.DELETED])
    def test_a_decision_that_does_not_fit_the_state_is_refused(self, site: Site, state):
        site.unknown(GID) if state is S.UNKNOWN else site.submitted(GID)
        if state in (S.DELETE_PENDING, S.DELETED):
            site.delete(GID)
        if state is S.DELETED:
            site.reconcile(GID, D.DELETED)
        before = site.intent(GID)
        assert before.state == state
        for decision in set(D) - DECISIONS[state]:
            with pytest.raises(FailedPrecondition) as refused:
                site.reconcile(GID, decision)
            assert refused.value.details[0]["field"] == "decision"
        assert (site.state(GID), site.intent(GID).evidence) == (before.state, before.evidence)

    def test_a_state_that_holds_no_more_is_a_conflict_whether_the_decision_fits_it_or_not(self, site: Site):
        site.unknown(GID)
        for state, decision in itertools.product(set(S) - {S.UNKNOWN}, D):
            with pytest.raises(RevisionConflict) as refused:
                site.reconcile(GID, decision, state=state)
            assert refused.value.details[1]["current"] == "UNKNOWN"

    @pytest.mark.parametrize("seen", [{"operation_id": new_id()}, {"state": S.SUBMITTED}], ids=["generation", "state"])
    def test_what_changed_since_it_was_seen_is_a_conflict_that_says_what_it_is_now(self, site: Site, seen):
        intent = site.unknown(GID)
        decision = D.REASSIGN if "state" in seen else D.NOT_SUBMITTED
        with pytest.raises(RevisionConflict) as refused:
            site.reconcile(GID, decision, **seen)
        assert [d["current"] for d in refused.value.details] == [intent.operation_id, "UNKNOWN"]
        assert site.state(GID) == "UNKNOWN"


def test_confirm_after_an_operators_word_changes_nothing(site: Site):
    _, node = site.delivered(GID)
    delete_id = site.delete(GID)
    site.reconcile(GID, D.DELETED)
    assert site.report(node, confirm(GID, delete_id)) is AckResult.IGNORED
    assert site.state(GID) == "DELETED"
