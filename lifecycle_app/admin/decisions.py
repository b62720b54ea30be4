"""The decisions that an operator may take about an intent: what will happen, and what to check first."""

from typing import Any

from django import forms
from django.utils.translation import gettext_lazy as _

from lifecycle_app.admin.evidence import caution
from lifecycle_app.domain.reconciliation import Right, Verdict, reconcile_as_operator
from lifecycle_app.evidence import entries_of
from lifecycle_app.models import OperationIntent
from lifecycle_app.states import DECISIONS, Decision, IntentState
from lifecycle_app.upstream.client import configured_upstream
from tasks_app.admin.actions import AdminAction, Outcome, ReasonForm, Words
from tasks_app.domain.operators.rights import Operator


class DecisionForm(ReasonForm):
    """`checked` is what the operator confirms by a tick, where the decision changes something."""

    field_order = ("checked", "reason")
    decision: Decision
    check: Words = ""

    checked = forms.BooleanField()

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.caution = None if self.target is None else caution(self.decision, entries_of(self.target.evidence))
        if self.check:
            self.fields["checked"].label = str(self.check)
        else:
            del self.fields["checked"]


def node_name(intent: OperationIntent) -> str:
    return "–" if intent.task is None or intent.task.storage_node is None else intent.task.storage_node.name


def _action(decision: Decision, effect: Words, *, check: Words = "", is_dangerous: bool = False) -> AdminAction:
    def run(operator: Operator, intent: OperationIntent, values: dict[str, Any]) -> Outcome:
        seen = intent.namespace_id, intent.gid, intent.operation_id, IntentState(intent.state)
        node_id = None if intent.task is None else intent.task.storage_node_id
        verdict = Verdict(*seen, decision, values["reason"], node_id or "")
        looked_up = reconcile_as_operator(operator, verdict, upstream=configured_upstream())
        if looked_up is None:
            is_gone = not OperationIntent.objects.filter(pk=intent.pk).exists()
            return Outcome(_("Decided: %(decision)s.") % {"decision": decision.label}, is_gone=is_gone)
        if looked_up.is_of_another(intent.operation_id):
            return Outcome(_("The upstream knows this gid, from another generation."))
        if looked_up.found:
            return Outcome(_("The upstream knows this gid."))
        return Outcome(_("The upstream does not know this gid."))

    return AdminAction(
        name=decision.value.lower().replace("_", "-"),
        title=decision.label,
        effect=effect,
        right=Right.RECONCILE,
        run=run,
        form=type("DecisionForm", (DecisionForm,), {"decision": decision, "check": check}),
        fits=lambda intent: decision in DECISIONS[IntentState(intent.state)],
        seen=lambda intent: f"{IntentState(intent.state).label} · {node_name(intent)} · {intent.operation_id}",
        is_dangerous=is_dangerous,
    )


DECISION_ACTIONS = (
    _action(
        Decision.LOOKUP,
        _(
            "The upstream is asked, by a read-only request, whether it knows a submission of this gid. The operation "
            "stays as it is; the answer is kept as evidence."
        ),
    ),
    _action(
        Decision.SUBMITTED,
        _(
            "The operation becomes Submitted and is metered once. It is then given to a storage node. Nothing is sent "
            "to the upstream."
        ),
        check=_("I have made sure that the upstream has accepted this operation."),
    ),
    _action(
        Decision.NOT_SUBMITTED,
        _(
            "The operation and its row are forgotten, and nothing is metered. The gid can be created again, which "
            "submits it to the upstream again. If the upstream does know it, it will be there twice."
        ),
        check=_("I have made sure that the upstream does not know this operation and never will."),
        is_dangerous=True,
    ),
    _action(
        Decision.DELETED,
        _(
            "The row and its favourites are removed and a tombstone stays, without waiting for the storage node. Files "
            "that are still there will not be deleted by Orbit any more."
        ),
        check=_("I have made sure that the files do not exist on the storage node."),
        is_dangerous=True,
    ),
    _action(
        Decision.REASSIGN,
        _(
            "Another connected storage node downloads it from the beginning. Whatever the old node reports about it is "
            "ignored from now on; its files are not deleted."
        ),
        check=_("I have made sure that the old storage node will not be needed for this gid."),
    ),
)
