"""The answer to COMMIT is lost, whether the commit took effect or not: every verb finds out, nothing is guessed.

The identity that is looked up on a fresh connection is the operation id, the delete id, the receipt of a report, the
mark of a command, or the id that a decision leaves in its audit entry.
"""

from __future__ import annotations

import json

import pytest
from django.db import OperationalError, connections

from lifecycle_app.domain import operations
from lifecycle_app.models import LifecycleTask
from lifecycle_app.states import AckResult, CommandAction, Decision, IntentState
from tasks_app.errors import UpstreamFailed
from tests.lifecycle_app.site import Site, progress, rows_of

S, D = IntentState, Decision
GID = 7


class losing_the_answer_of_commit:
    """The next commit of this thread takes effect (or not), and its answer is lost, as if the server had vanished."""

    def __init__(self, *, at: int, took_effect: bool) -> None:
        self._left = at
        self._took_effect = took_effect

    def __enter__(self) -> None:
        wrapper = connections["default"]
        self._real = wrapper._commit  # type: ignore[attr-defined]

        def commit() -> None:
            self._left -= 1
            if self._left != 0:
                self._real()
                return
            if self._took_effect:
                self._real()
            else:
                wrapper.rollback()
            raise OperationalError(2013, "Lost connection to server during query")

        wrapper._commit = commit  # type: ignore[attr-defined]

    def __exit__(self, *unused: object) -> None:
        del connections["default"]._commit  # type: ignore[attr-defined]


both_ways = pytest.mark.parametrize("took_effect", [True, False])


@both_ways
class TestCreate:
    """The three commits of a create."""

    @pytest.mark.parametrize("at", [1, 2, 3])
    def test_the_truth_is_learned_from_the_operation_id(self, site: Site, at, took_effect):
        with losing_the_answer_of_commit(at=at, took_effect=took_effect):
            state = site.create(GID)
        expected = S.SUBMITTED if took_effect or at < 3 else S.UNKNOWN
        assert (state, site.state(GID)) == (expected, expected.value)
        assert site.play.submits(GID) == 1
        assert len(site.usage(GID)) == (1 if expected is S.SUBMITTED else 0)

    @pytest.mark.parametrize(("step", "at"), [("prepare", 2), ("submit", 3)])
    def test_a_refusal_leaves_nothing_and_is_told_as_one(self, site: Site, step, at, took_effect):
        site.play.script(step, GID, "refuse")
        with pytest.raises(UpstreamFailed), losing_the_answer_of_commit(at=at, took_effect=took_effect):
            site.create(GID)
        assert not site.has_intent(GID) and site.row(GID) is None

    def test_an_unknown_outcome_is_unknown_here_or_by_the_sweep(self, site: Site, took_effect):
        site.play.script("submit", GID, "drop_after_effect")
        with losing_the_answer_of_commit(at=3, took_effect=took_effect):
            assert site.create(GID) is S.UNKNOWN
        assert site.recover()["unknown"] == (0 if took_effect else 1)
        assert site.state(GID) == "UNKNOWN"


@both_ways
class TestDelete:
    def test_the_wish_is_there_once(self, site: Site, took_effect):
        site.submitted(GID)
        with losing_the_answer_of_commit(at=1, took_effect=took_effect):
            site.delete(GID)
        assert (site.state(GID), site.shown(GID)) == ("DELETE_PENDING", "DELETE_PENDING")
        assert site.audited(GID).count("operation.delete") == 1

    def test_a_retry_after_a_failure_is_made(self, site: Site, took_effect):
        from tests.lifecycle_app.site import failure

        site.submitted(GID)
        node = site.connect()
        site.told(node)
        delete_id = site.delete(GID).delete_operation_id
        site.report(node, failure(GID, delete_id))
        with losing_the_answer_of_commit(at=1, took_effect=took_effect):
            assert site.delete(GID).delete_operation_id == delete_id
        assert site.shown(GID) == "DELETE_PENDING"


@both_ways
class TestReconcile:
    @pytest.mark.parametrize("decision", [D.SUBMITTED, D.NOT_SUBMITTED, D.DELETED, D.REASSIGN])
    def test_it_is_decided_once(self, site: Site, decision, took_effect):
        if decision in (D.SUBMITTED, D.NOT_SUBMITTED):
            site.unknown(GID)
        else:
            site.submitted(GID)
        if decision is D.DELETED:
            site.delete(GID)
        if decision is D.REASSIGN:
            first = site.connect("first")
            site.told(first)
            second = site.connect("second")
        with losing_the_answer_of_commit(at=1, took_effect=took_effect):
            site.reconcile(GID, decision)
        decided = [json.loads(e.data) for e in rows_of("orbit_audit_entry", "action = 'operation.reconcile'")]
        assert [entry["decision"] for entry in decided] == [decision.value]
        if decision is D.REASSIGN:
            row = site.row(GID)
            assert row is not None and row.storage_node_id == second.storage_node_id
        elif decision is D.NOT_SUBMITTED:
            assert not site.has_intent(GID)
        else:
            assert site.state(GID) == decision.value
        assert len(site.usage(GID)) == (0 if decision is D.NOT_SUBMITTED else 1)

    def test_what_the_upstream_said_is_kept(self, site: Site, took_effect):
        site.unknown(GID)
        with losing_the_answer_of_commit(at=2, took_effect=took_effect):
            assert site.reconcile(GID, D.LOOKUP).found
        kinds = [entry["kind"] for entry in json.loads(site.intent(GID).evidence or "[]")]
        assert kinds[:2] == ["SUBMIT", "LOOKUP"]
        assert site.state(GID) == "UNKNOWN"


@both_ways
class TestReports:
    def test_it_is_applied_once_and_may_be_acknowledged(self, site: Site, took_effect):
        intent = site.submitted(GID)
        node = site.connect()
        site.told(node)
        with losing_the_answer_of_commit(at=1, took_effect=took_effect):
            result = site.report(node, progress(GID, intent.operation_id, 1, 10), report_id="r1")
        assert result is (AckResult.DUPLICATE if took_effect else AckResult.APPLIED)
        assert (site.shown(GID), site.intent(GID).last_revision) == ("DOWNLOADING", 1)
        assert site.told_people(GID) == ["SUBMITTED", "DOWNLOADING"]


@both_ways
class TestDelivery:
    def test_a_command_that_was_marked_leaves_on_this_connection(self, site: Site, took_effect):
        """Marked and not sent, it would wait for the node's next connection."""
        intent = site.submitted(GID)
        node = site.connect()
        LifecycleTask.objects.update(storage_node_id=node.storage_node_id)
        with losing_the_answer_of_commit(at=1, took_effect=took_effect):
            commands = site.told(node)
        assert [(c.action, c.operation_id) for c in commands] == [(CommandAction.DOWNLOAD, intent.operation_id)]
        assert site.told(node) == []


@both_ways
class TestFavorites:
    def test_marked_and_taken_back(self, site: Site, took_effect):
        site.submitted(GID)
        with losing_the_answer_of_commit(at=1, took_effect=took_effect):
            operations.add_favorite(site.namespace_id, GID, "ana")
        assert len(rows_of("orbit_favorite")) == 1
        with losing_the_answer_of_commit(at=1, took_effect=took_effect):
            operations.remove_favorite(site.namespace_id, GID, "ana")
        assert rows_of("orbit_favorite") == []
