"""Admin actions that reconcile an intent or retry its deletion, and the evidence that they show."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from django import forms
from django.utils.translation import gettext_lazy as _

from lifecycle_app.admin.pages import status_label
from lifecycle_app.domain.deletion import retry_as_operator
from lifecycle_app.domain.reconciliation import Right, Verdict, reconcile_as_operator
from lifecycle_app.evidence import Kind, entries_of
from lifecycle_app.models import OperationIntent
from lifecycle_app.states import DECISIONS, DISPLAY_STATUSES, Decision, DisplayStatus, IntentState, NodeStatus
from lifecycle_app.upstream import configured_upstream
from tasks_app.admin.display.columns import exact_time
from tasks_app.admin.display.json_viewer import HIDDEN
from tasks_app.admin.forms.actions import AdminAction, FormData, Outcome, ReasonForm, StrOrPromise
from tasks_app.domain.operators.rights import Operator
from tasks_app.instants import parse_rfc3339, to_datetime

Entry = dict[str, Any]  # one piece of an intent's evidence

_KINDS: dict[str, StrOrPromise] = {
    Kind.SUBMIT: _("Submission to the upstream service"),
    Kind.RECOVERED: _("Recovered after a node stopped"),
    Kind.LOOKUP: _("Upstream check"),
    Kind.REPORT: _("Storage node report"),
    Kind.NODE_ERROR: _("Storage node error"),
}
_FACTS: dict[str, StrOrPromise] = {
    "request": _("Request"),
    "result": _("Outcome"),
    "found": _("Found upstream"),
    "known_generation": _("Upstream operation ID"),
    "fault": _("Request error"),
    "answer": _("Response"),
    "elapsed_ms": _("Duration"),
    "storage_node": _("Storage node"),
    "names_operation": _("Includes the operation ID"),
    "progress": _("Progress"),
    "revision": _("Revision"),
    "error": _("Error"),
    "owner": _("Orbit node"),
    "recovered_by": _("Recovered by"),
}
_PAYLOAD_FACTS = ("answer", "error")  # hidden from users who may not read payloads
_VALUES: dict[tuple[str, object], StrOrPromise] = {
    ("found", True): _("Yes"),
    ("found", False): _("No"),
    ("names_operation", False): _("No. The report may refer to an earlier operation for this gid."),
    ("result", "ACCEPTED"): _("Accepted upstream, but Orbit could not save the result"),
    ("result", "REFUSED"): _("Rejected upstream, but Orbit could not save the result"),
    ("result", "UNKNOWN"): _("Unknown: the request may or may not have taken effect"),
    ("fault", "NOT_CONNECTED"): _("Connection failed; the request was not sent"),
    ("fault", "TIMED_OUT"): _("Request timed out"),
    ("fault", "CONNECTION_BROKEN"): _("Connection lost"),
    ("fault", "NOT_HTTP"): _("Invalid HTTP response"),
    ("fault", "ANSWER_TOO_LONG"): _("Response too large"),
}


class DecisionForm(ReasonForm):
    """The form of one `decision`, for which `_action` makes a subclass.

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
        if looked_up is None:  # Only the decision LOOKUP has a result.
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


def _retry(operator: Operator, intent: OperationIntent, values: FormData) -> Outcome:
    reason = values["reason"]
    retry_as_operator(operator, intent.namespace_id, intent.gid, operation_id=intent.operation_id, reason=reason)
    return Outcome(_("Orbit will ask the storage node to delete the files again."))


RETRY_DELETION = AdminAction(
    name="retry-deletion",
    title=_("Retry deletion"),
    effect=_("Asks the storage node to delete the files again. The download is kept until the node confirms."),
    right=Right.RECONCILE,
    run=_retry,
    applies_to=lambda intent: intent.task is not None and intent.task.status == DisplayStatus.DELETE_FAILED,
    # The action is refused if the download was deleted and created again while the form was open.
    seen=lambda intent: intent.operation_id,
)


class EvidenceLine(NamedTuple):
    at: str
    title: StrOrPromise
    facts: list[tuple[StrOrPromise, StrOrPromise]]


def line(entry: Entry, *, may_read_payload: bool) -> EvidenceLine:
    """Formats one piece of evidence for the page. A fact without a label is shown last, under its own name."""
    if not may_read_payload:
        entry = {name: HIDDEN if name in _PAYLOAD_FACTS else value for name, value in entry.items()}
    kind: str = entry["kind"]
    facts: list[tuple[StrOrPromise, StrOrPromise]] = [
        (_FACTS[name], _value(name, entry[name])) for name in _FACTS if name in entry
    ]
    # In a REPORT, the status is a storage node's code. In other entries it is an HTTP status.
    status_index = 1 if "request" in entry else 0
    if "status" in entry and kind == Kind.REPORT:
        facts.insert(status_index, (_("Reported status"), status_label(DISPLAY_STATUSES[NodeStatus(entry["status"])])))
    elif "status" in entry:
        facts.insert(status_index, (_("HTTP status"), str(entry["status"])))
    facts += [(name, str(value)) for name, value in entry.items() if name not in (*_FACTS, "kind", "at", "status")]
    at = to_datetime(parse_rfc3339(entry["at"]))
    return EvidenceLine(exact_time(at), _KINDS.get(kind, kind), facts)


def _value(name: str, value: Any) -> StrOrPromise:
    if name == "elapsed_ms":
        return f"{value / 1000:.3f} s"
    if name == "progress":
        return f"{value}%"
    return _VALUES.get((name, value), str(value))


def caution(decision: Decision, entries: Sequence[Entry]) -> StrOrPromise | None:
    """Returns a warning unless the latest check of the upstream supports a decision about the submission."""
    lookups = [entry for entry in entries if entry["kind"] == Kind.LOOKUP]
    if decision not in (Decision.SUBMITTED, Decision.NOT_SUBMITTED):
        return None
    if not lookups:
        return _("The upstream service has not been checked yet. Use “Check upstream” first.")
    upstream_has_gid = lookups[-1].get("found")
    if "known_generation" in lookups[-1]:  # present only if the upstream named another operation id
        return _("The last check found this gid under a different operation. It does not show the outcome of this one.")
    if decision is Decision.NOT_SUBMITTED and upstream_has_gid:
        return _("The last check found this gid in the upstream service.")
    if decision is Decision.SUBMITTED and not upstream_has_gid:
        return _("The last check did not find this gid in the upstream service.")
    return None
