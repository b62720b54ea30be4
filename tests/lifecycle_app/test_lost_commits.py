"""The answer to COMMIT is lost, whether the commit took effect or not: every verb finds out, nothing is guessed.

The identity that is looked up on a fresh connection is the operation id, the delete id, the receipt of a report, the
mark of a command, or the id that a decision leaves in its audit entry.
"""

import contextlib
import itertools
import json
from collections.abc import Iterator
from unittest import mock

import pytest
from django.db import OperationalError, connections

from lifecycle_app.domain import operations
from lifecycle_app.models import LifecycleTask
from lifecycle_app.states import AckResult, CommandAction, Decision, IntentState
from tasks_app.errors import UpstreamFailed
from tests.lifecycle_app.site import GID, Site, failure, progress
from tests.tasks_app.factories import rows_of

S, D = IntentState, Decision


@contextlib.contextmanager
def losing_the_answer_of_commit(*, at: int, took_effect: bool) -> Iterator[None]:
    """That commit of this thread takes effect (or not), and its answer is lost, as if the server had vanished."""
    wrapper, commits = connections["default"], itertools.count(1)
    real = wrapper._commit

    def commit() -> None:
        is_lost = next(commits) == at
        real() if took_effect or not is_lost else wrapper.rollback()
        if is_lost:
            raise OperationalError(2013, "Lost connection to server during query")

    with mock.patch.object(wrapper, "_commit", commit):
        yield


pytestmark = pytest.mark.parametrize("took_effect", [True, False])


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
    def test_a_refusal_leaves_nothing_and_is_reported_as_one(self, site: Site, step, at, took_effect):
        site.play.will(step, GID, "refuse")
        with pytest.raises(UpstreamFailed), losing_the_answer_of_commit(at=at, took_effect=took_effect):
            site.create(GID)
        assert site.has_nothing(GID)

    def test_an_unknown_outcome_is_unknown_here_or_by_the_sweep(self, site: Site, took_effect):
        site.play.will("submit", GID, "drop_after_effect")
        with losing_the_answer_of_commit(at=3, took_effect=took_effect):
            assert site.create(GID) is S.UNKNOWN
        assert site.recover()["unknown"] == (0 if took_effect else 1)
        assert site.state(GID) == "UNKNOWN"


class TestDelete:
    def test_the_wish_is_there_once(self, site: Site, took_effect):
        site.submitted(GID)
        with losing_the_answer_of_commit(at=1, took_effect=took_effect):
            site.delete(GID)
        assert (site.state(GID), site.shown(GID)) == ("DELETE_PENDING", "DELETE_PENDING")
        assert site.audited(GID).count("operation.delete") == 1

    def test_a_retry_after_a_failure_is_made(self, site: Site, took_effect):
        _, node = site.delivered(GID)
        delete_id = site.delete(GID)
        site.report(node, failure(GID, delete_id))
        with losing_the_answer_of_commit(at=1, took_effect=took_effect):
            assert site.delete(GID) == delete_id
        assert site.shown(GID) == "DELETE_PENDING"


class TestReconcile:
    @pytest.mark.parametrize("decision", [D.SUBMITTED, D.NOT_SUBMITTED, D.DELETED, D.REASSIGN])
    def test_it_is_decided_once(self, site: Site, decision, took_effect):
        site.fit_for(GID, decision)
        with losing_the_answer_of_commit(at=1, took_effect=took_effect):
            site.reconcile(GID, decision)
        decided = [json.loads(e.data) for e in site.decisions()]
        assert [entry["decision"] for entry in decided] == [decision.value]
        if decision is D.REASSIGN:
            assert site.row(GID).storage_node.name == "second"
        elif decision is D.NOT_SUBMITTED:
            assert not site.has_intent(GID)
        else:
            assert site.state(GID) == decision.value
        assert len(site.usage(GID)) == (0 if decision is D.NOT_SUBMITTED else 1)

    def test_what_the_upstream_said_is_kept(self, site: Site, took_effect):
        site.unknown(GID)
        with losing_the_answer_of_commit(at=2, took_effect=took_effect):
            assert site.reconcile(GID, D.LOOKUP).found
        kinds = [entry["kind"] for entry in site.evidence(GID)]
        assert kinds[:2] == ["SUBMIT", "LOOKUP"]
        assert site.state(GID) == "UNKNOWN"


def test_a_report_is_applied_once_and_may_be_acknowledged(site: Site, took_effect):
    operation_id, node = site.delivered(GID)
    with losing_the_answer_of_commit(at=1, took_effect=took_effect):
        result = site.report(node, progress(GID, operation_id, 1, 10), report_id="r1")
    assert result is (AckResult.DUPLICATE if took_effect else AckResult.APPLIED)
    assert (site.shown(GID), site.intent(GID).last_revision) == ("DOWNLOADING", 1)
    assert site.notified(GID) == ["SUBMITTED", "DOWNLOADING"]


def test_a_command_that_was_marked_leaves_on_this_connection(site: Site, took_effect):
    """Marked and not sent, it would wait for the node's next connection."""
    intent = site.submitted(GID)
    node = site.connect()
    LifecycleTask.objects.update(storage_node_id=node.storage_node_id)
    with losing_the_answer_of_commit(at=1, took_effect=took_effect):
        commands = site.commands(node)
    assert [(c.action, c.operation_id) for c in commands] == [(CommandAction.DOWNLOAD, intent.operation_id)]
    assert site.commands(node) == []


def test_a_favourite_is_marked_and_taken_back(site: Site, took_effect):
    site.submitted(GID)
    with losing_the_answer_of_commit(at=1, took_effect=took_effect):
        operations.add_favorite(site.namespace_id, GID, "ana")
    assert len(rows_of("orbit_favorite")) == 1
    with losing_the_answer_of_commit(at=1, took_effect=took_effect):
        operations.remove_favorite(site.namespace_id, GID, "ana")
    assert rows_of("orbit_favorite") == []
