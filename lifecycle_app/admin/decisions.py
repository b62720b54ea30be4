"""Admin actions that reconcile an intent."""

from typing import Any

from django import forms
from django.utils.translation import gettext_lazy as _

from lifecycle_app.admin.evidence import caution
from lifecycle_app.domain.reconciliation import Right, Verdict, reconcile_as_operator
from lifecycle_app.evidence import entries_of
from lifecycle_app.models import OperationIntent
from lifecycle_app.states import DECISIONS, Decision, IntentState
from lifecycle_app.upstream.client import configured_upstream
from tasks_app.admin.forms.actions import AdminAction, Outcome, ReasonForm, StrOrPromise
from tasks_app.domain.operators.rights import Operator


class DecisionForm(ReasonForm):
    """The confirmation form of one decision. `_action` makes a subclass that sets `decision` and `check`.

    `check` is a statement that the operator must tick, or empty if the decision changes nothing.
    """

    field_order = ("checked", "reason")
    decision: Decision
    check: StrOrPromise = ""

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


def _action(
    decision: Decision, effect: StrOrPromise, *, check: StrOrPromise = "", is_dangerous: bool = False
) -> AdminAction:

    def run(operator: Operator, intent: OperationIntent, values: dict[str, Any]) -> Outcome:
        node_id = None if intent.task is None else intent.task.storage_node_id
        # "" stands for no storage node, because None would skip the check of the node.
        verdict = Verdict(
            intent.namespace_id,
            intent.gid,
            seen_operation_id=intent.operation_id,
            seen_state=IntentState(intent.state),
            decision=decision,
            reason=values["reason"],
            seen_storage_node_id=node_id or "",
        )
        looked_up = reconcile_as_operator(operator, verdict, upstream=configured_upstream())
        if looked_up is None:
            is_deleted = not OperationIntent.objects.filter(pk=intent.pk).exists()
            return Outcome(_("Action completed: %(decision)s.") % {"decision": decision.label}, is_deleted=is_deleted)
        if looked_up.is_other_generation(intent.operation_id):
            return Outcome(_("The upstream service has this gid, but from a different operation."))
        if looked_up.found:
            return Outcome(_("The upstream service has a record of this gid."))
        return Outcome(_("The upstream service has no record of this gid."))

    return AdminAction(
        name=decision.value.lower().replace("_", "-"),
        title=decision.label,
        effect=effect,
        right=Right.RECONCILE,
        run=run,
        form=type("DecisionForm", (DecisionForm,), {"decision": decision, "check": check}),
        applies_to=lambda intent: decision in DECISIONS[IntentState(intent.state)],
        seen=lambda intent: f"{IntentState(intent.state).label} · {node_name(intent)} · {intent.operation_id}",
        is_seen_readable=True,
        is_dangerous=is_dangerous,
    )


DECISION_ACTIONS = (
    _action(
        Decision.LOOKUP,
        _(
            "Sends a read-only request to check whether the upstream service has a submission for this gid. "
            "The response is saved as evidence, and the operation does not change."
        ),
    ),
    _action(
        Decision.SUBMITTED,
        _(
            "Marks the operation as submitted, counts it once toward the requester's usage, and assigns it to a "
            "storage node. Nothing is sent to the upstream service."
        ),
        check=_("I have verified that the upstream service accepted this operation."),
    ),
    _action(
        Decision.NOT_SUBMITTED,
        _(
            "Deletes the operation and its download without counting any usage. A client can then submit the gid "
            "again. If the upstream service did accept this operation, that creates a duplicate."
        ),
        check=_(
            "I have verified that the upstream service has not accepted this operation and cannot accept it later."
        ),
        is_dangerous=True,
    ),
    _action(
        Decision.DELETED,
        _(
            "Deletes the download and its favorites without waiting for the storage node, and keeps a tombstone. "
            "Orbit will not delete any files that remain on the storage node."
        ),
        check=_("I have verified that the files no longer exist on the storage node."),
        is_dangerous=True,
    ),
    _action(
        Decision.REASSIGN,
        _(
            "Restarts the download on another connected storage node. Orbit ignores further reports about it from "
            "the current node, and does not delete that node's files."
        ),
        check=_("I have verified that the current storage node is no longer needed for this gid."),
    ),
)
