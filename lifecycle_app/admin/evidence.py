"""Formats an intent's evidence for display, and warns about decisions that contradict it."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from django.utils.translation import gettext_lazy as _

from lifecycle_app.admin.pages import status_label
from lifecycle_app.evidence import Kind
from lifecycle_app.states import Decision
from lifecycle_app.statuses import DISPLAY_STATUSES, NodeStatus
from tasks_app.admin.display.columns import exact_time
from tasks_app.admin.display.json_viewer import HIDDEN
from tasks_app.admin.forms.actions import StrOrPromise
from tasks_app.instants import parse_rfc3339, to_datetime

Entry = dict[str, Any]

_KINDS: dict[str, StrOrPromise] = {
    Kind.SUBMIT: _("Submission to the upstream service"),
    Kind.RECOVERED: _("Recovered after a node stopped"),
    Kind.LOOKUP: _("Upstream check"),
    Kind.REPORT: _("Storage node report"),
    Kind.NODE_ERROR: _("Storage node error"),
}
# Facts that are not listed here come last, labeled with their keys.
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
_PAYLOAD_FACTS = ("answer", "error")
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


class EvidenceLine(NamedTuple):
    at: str
    title: StrOrPromise
    facts: list[tuple[StrOrPromise, StrOrPromise]]


def line(entry: Entry, *, may_read_payload: bool) -> EvidenceLine:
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
