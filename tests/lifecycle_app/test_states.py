"""The table of intent states, and its groups."""

from lifecycle_app import limits
from lifecycle_app.states import DECISIONS, TRANSITIONS, Decision, IntentState

S = IntentState


def test_every_state_has_its_moves_and_its_decisions():
    assert set(TRANSITIONS) == set(DECISIONS) == set(S)


def test_these_moves_are_legal_and_no_other():
    assert {(before, after) for before, afters in TRANSITIONS.items() for after in afters} == {
        (S.RESERVED, S.SUBMITTING),
        (S.SUBMITTING, S.SUBMITTED),
        (S.SUBMITTING, S.UNKNOWN),
        (S.SUBMITTED, S.DELETE_PENDING),
        (S.UNKNOWN, S.SUBMITTED),
        (S.DELETE_PENDING, S.DELETED),
        (S.DELETED, S.RESERVED),
    }


def test_nothing_leads_from_unknown_back_to_a_submit():
    """Invariant 3: after SUBMITTING nothing is sent again by itself, however many moves follow."""
    reachable, front = set(), {S.UNKNOWN}
    while front:
        reachable |= front
        front = {after for before in front - {S.DELETED} for after in TRANSITIONS[before]} - reachable
    assert S.SUBMITTING not in reachable
    assert S.RESERVED not in reachable


def test_what_may_be_decided_where():
    assert DECISIONS[S.UNKNOWN] == {Decision.SUBMITTED, Decision.NOT_SUBMITTED, Decision.LOOKUP}
    assert DECISIONS[S.DELETE_PENDING] == {Decision.DELETED}
    assert DECISIONS[S.SUBMITTED] == {Decision.REASSIGN}
    assert not DECISIONS[S.RESERVED] and not DECISIONS[S.SUBMITTING] and not DECISIONS[S.DELETED]


def test_an_orphan_is_unknown_within_35_seconds_of_its_owners_death():
    assert limits.OWNER_SILENCE_SECONDS_MAX == 30
    assert limits.OWNER_SILENCE_SECONDS_MAX + limits.RECOVERY_SWEEP_SECONDS < 35
