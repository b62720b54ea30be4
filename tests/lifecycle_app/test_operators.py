"""Rights are checked again in the domain: a page that forgot to cannot do harm."""

import json

import pytest

from lifecycle_app.domain.reconciliation import Right, Verdict, reconcile_as_operator
from lifecycle_app.states import Decision, IntentState
from tasks_app.domain.operators.rights import Operator
from tasks_app.domain.operators.rights import Right as TaskRight
from tasks_app.errors import NotFound, PermissionDenied
from tests.lifecycle_app.site import GID, Site
from tests.support.in_turn import in_turn
from tests.tasks_app.factories import Tenant, make_tenant

S, D = IntentState, Decision
EVERYTHING_ELSE = frozenset(right.value for right in TaskRight) | {"lifecycle_app.view_operationintent"}


def decide(site: Site, decision: Decision, operator: Operator) -> None:
    reconcile_as_operator(operator, site.verdict(GID, decision, "因为 I looked"), upstream=site.play.adapter)


@pytest.mark.parametrize("decision", list(Decision))
def test_without_the_right_no_decision_is_taken_and_nobody_is_asked(site: Site, decision: Decision):
    site.fit_for(GID, decision)
    before = site.everything()
    with pytest.raises(PermissionDenied) as refused:
        decide(site, decision, Operator("eve", EVERYTHING_ELSE))
    assert refused.value.details[0]["right"] == Right.RECONCILE.value
    assert site.everything() == before


@pytest.mark.parametrize("decision", list(Decision))
def test_with_the_right_it_is_taken_in_the_operators_name_and_audited_with_its_reason(site: Site, decision: Decision):
    site.fit_for(GID, decision)
    request_id = "0" * 31 + "a"
    decide(site, decision, Operator("bob", frozenset({Right.RECONCILE.value}), request_id))
    (entry,) = site.decisions()
    assert (entry.actor_kind, entry.actor, entry.request_id) == ("USER", "bob", request_id)
    assert (entry.reason, json.loads(entry.data)["decision"]) == ("因为 I looked", decision)


def of(*tenants: Tenant) -> Operator:
    return Operator(
        "bob", frozenset({Right.RECONCILE.value}), application_ids=frozenset(t.application_id for t in tenants)
    )


@pytest.mark.parametrize("decision", list(Decision))
def test_an_intent_of_another_tenant_is_not_there(site: Site, decision: Decision):
    site.fit_for(GID, decision)
    other = make_tenant()
    before = site.everything()
    with pytest.raises(NotFound) as theirs:
        decide(site, decision, of(other))
    assert site.everything() == before
    with pytest.raises(NotFound) as absent:
        verdict = Verdict(site.namespace_id, GID + 1, "a" * 32, S.UNKNOWN, D.SUBMITTED, "I looked")
        reconcile_as_operator(of(site.tenant), verdict, upstream=None)
    assert theirs.value.as_json() == absent.value.as_json()
    decide(site, decision, of(other, site.tenant))
    assert [entry.actor for entry in site.decisions()] == ["bob"]


@in_turn(
    ("decision", "reason"),
    [(D.SUBMITTED, "stale"), (D.REASSIGN, "does not fit"), (D.LOOKUP, "no upstream"), (D.SUBMITTED, "")],
)
def test_no_wrong_decision_reports_whether_another_tenant_has_the_gid(site: Site, decision: Decision, reason: str):
    if not site.has_intent(GID):
        site.unknown(GID)
    stranger = of(make_tenant())
    answers = set()
    for gid in (GID, GID + 1):
        verdict = Verdict(site.namespace_id, gid, "a" * 32, S.UNKNOWN, decision, reason)
        with pytest.raises(NotFound) as refused:
            reconcile_as_operator(stranger, verdict, upstream=None)
        answers.add(str(refused.value.as_json()))
    assert len(answers) == 1
