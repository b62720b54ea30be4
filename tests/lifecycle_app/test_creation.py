"""Create: the weekly limit, late answers, and what bounds a slow upstream."""

from functools import partial

import pytest
from django.db import InterfaceError, connection

from lifecycle_app.domain import creation
from lifecycle_app.states import Decision, IntentState
from lifecycle_app.upstream import UpstreamLimiter
from tasks_app.errors import AlreadyExists, FailedPrecondition, QuotaExceeded, Unavailable, UpstreamFailed
from tests.lifecycle_app.site import GID, Site
from tests.support.in_turn import in_turn
from tests.tasks_app.concurrency import together
from tests.tasks_app.factories import rows_of

S = IntentState


class TestWeeklyLimit:
    @pytest.mark.smoke
    def test_the_sum_of_the_week_plus_open_reservations_is_bounded_per_requester(self, site: Site):
        site.limit(3)
        site.submitted(1)
        site.unknown(2)  # neither metered nor released: it counts as one
        site.submitted(3)
        with pytest.raises(QuotaExceeded) as refused:
            site.create(4)
        assert [refused.value.details[0][name] for name in ("limit", "used", "reserved")] == [3, 2, 1]
        assert refused.value.retry_after_ms == 1_000  # a reservation may be released soon
        assert site.has_nothing(4)
        assert site.play.submits(4) == 0
        site.submitted(4, requester="another")

    def test_a_released_reservation_makes_room(self, site: Site):
        site.limit(1)
        site.unknown(1)
        with pytest.raises(QuotaExceeded):
            site.create(2)
        site.reconcile(1, Decision.NOT_SUBMITTED)
        site.submitted(2)

    def test_when_the_sum_of_quantities_alone_is_at_the_limit_only_next_week_helps(self, site: Site):
        site.limit(10)
        site.play.will("prepare", 1, "size:10")
        site.submitted(1)
        with pytest.raises(QuotaExceeded) as refused:
            site.create(2)
        assert 1_000 < (refused.value.retry_after_ms or 0) <= 7 * 86_400_000

    def test_another_weeks_usage_does_not_count(self, site: Site):
        site.limit(1)
        site.submitted(1)
        with connection.cursor() as cursor:
            cursor.execute("UPDATE orbit_weekly_usage SET week = '2020-W01'")
            cursor.execute("UPDATE orbit_usage_entry SET week = '2020-W01'")
        site.submitted(2)

    def test_simultaneous_creates_of_one_requester_never_pass_the_limit(self, site: Site):
        site.limit(3)
        answers = together([partial(site.create, gid) for gid in range(1, 9)])
        assert sum(isinstance(answer, QuotaExceeded) for answer in answers) == 5
        assert answers.count(S.SUBMITTED) == 3
        assert site.used() == 3
        assert len(rows_of("orbit_operation_intent")) == 3


class TestBounds:
    def test_a_slow_upstream_holds_a_bounded_number_of_threads_and_other_callers_are_refused_at_once(
        self, site: Site, monkeypatch
    ):
        limiter = UpstreamLimiter(1, slow_seconds=0.05)
        monkeypatch.setattr(creation, "upstream_limiter", lambda: limiter)

        def others() -> None:
            with pytest.raises(Unavailable):
                site.create(2)
            assert site.has_nothing(2)
            with pytest.raises(AlreadyExists):  # losers of the same gid need no turn
                site.create(1)

        assert site.create(1, upstream=site.play.meanwhile(submit=others)) is S.SUBMITTED

    def test_a_process_that_stood_still_before_the_call_does_not_make_it(self, site: Site, monkeypatch):
        monkeypatch.setattr(creation, "SUBMIT_DELAY_SECONDS_MAX", -1)
        with pytest.raises(Unavailable):
            site.create(GID)
        assert site.play.submits(GID) == 0
        assert not site.has_intent(GID)

    def test_an_adapter_that_breaks_after_the_call_began_is_unknown(self, site: Site):
        assert site.create(GID, upstream=site.play.meanwhile(submit=lambda: 1 / 0)) is S.UNKNOWN
        assert site.evidence(GID)[0]["fault"] == "ZeroDivisionError"

    def test_a_driver_without_its_connection_after_the_call_leaves_the_outcome_unknown(
        self, site: Site, points, monkeypatch
    ):
        """Drivers say InterfaceError then, which is no DatabaseError: the caller was once told to try again."""

        def without_connection():
            raise InterfaceError(0, "")

        with monkeypatch.context() as outage:
            points.once("lifecycle.create.answered", lambda: outage.setattr(connection, "cursor", without_connection))
            assert site.create(GID) is S.UNKNOWN
        assert site.play.submits(GID) == 1
        assert site.intent(GID).state == S.SUBMITTING, "this process sweeps it when the database is back"

    def test_a_reservation_that_recovery_took_back_is_not_submitted(self, site: Site):
        with pytest.raises(Unavailable, match="reservation was released"):
            site.create(GID, upstream=site.play.meanwhile(prepare=lambda: site.take_for_dead(GID)))
        assert site.play.submits(GID) == 0


def create_while_an_operator_decides(site: Site, decision: Decision, answer: str) -> str:
    """During the call its owner is taken for gone, and an operator settles the intent."""

    def settle() -> None:
        assert site.take_for_dead(GID) == {"unknown": 1}
        site.reconcile(GID, decision)

    site.play.will("submit", GID, answer)
    return site.create(GID, upstream=site.play.meanwhile(submit=settle))


class TestLateAnswers:
    """The answer comes when an operator has already decided: nothing is revived."""

    def test_a_refusal_after_an_operator_said_submitted_changes_nothing_and_is_seen(self, site: Site):
        with pytest.raises(FailedPrecondition, match="resolved by another"):
            create_while_an_operator_decides(site, Decision.SUBMITTED, "refuse")
        assert site.state(GID) == "SUBMITTED"
        assert site.audited(GID)[-1] == "operation.late_answer"

    def test_a_refusal_after_an_operator_said_not_submitted_is_a_refusal(self, site: Site):
        with pytest.raises(UpstreamFailed):
            create_while_an_operator_decides(site, Decision.NOT_SUBMITTED, "refuse")
        assert not site.has_intent(GID)

    @in_turn("word", ["drop_after_effect", "error", "cut"])
    def test_a_lost_outcome_after_an_operator_said_not_submitted_is_reported_as_such(self, site: Site, word):
        with pytest.raises(FailedPrecondition, match="resolved by another"):
            create_while_an_operator_decides(site, Decision.NOT_SUBMITTED, word)
        assert not site.has_intent(GID)

    def test_a_lost_outcome_after_an_operator_said_submitted_is_submitted(self, site: Site):
        assert create_while_an_operator_decides(site, Decision.SUBMITTED, "drop_after_effect") is S.SUBMITTED
        assert len(site.usage(GID)) == 1


class TestAudit:
    def test_every_move_leaves_an_entry(self, site: Site):
        site.submitted(1)
        assert site.audited(1) == ["operation.create", "operation.submit", "operation.submitted"]
        site.unknown(2)
        assert site.audited(2) == ["operation.create", "operation.submit", "operation.unknown"]
        site.play.will("submit", 3, "refuse")
        with pytest.raises(UpstreamFailed):
            site.create(3)
        assert site.audited(3) == ["operation.create", "operation.submit", "operation.refused"]
        site.play.will("prepare", 4, "refuse")
        with pytest.raises(UpstreamFailed):
            site.create(4)
        assert site.audited(4) == ["operation.create", "operation.release"]
