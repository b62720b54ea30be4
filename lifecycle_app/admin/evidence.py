"""Renders the evidence of an intent as sentences, and says which decisions it speaks against."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from django.utils.translation import gettext_lazy as _

from lifecycle_app.admin.pages import status_shown
from lifecycle_app.evidence import Kind
from lifecycle_app.states import Decision
from lifecycle_app.statuses import SHOWN, NodeStatus
from tasks_app.admin.actions import Words
from tasks_app.admin.json_viewer import HIDDEN
from tasks_app.instants import parse_rfc3339, to_datetime

Entry = dict[str, Any]

_KINDS: dict[str, Words] = {
    Kind.SUBMIT: _("the call to the upstream"),
    Kind.RECOVERED: _("found after its process was gone"),
    Kind.LOOKUP: _("the upstream was asked"),
    Kind.REPORT: _("a storage node reported"),
    Kind.NODE_ERROR: _("a storage node failed"),
}
# In the order in which they are shown; other facts follow under their own names.
_FACTS: dict[str, Words] = {
    "request": _("Request"),
    "result": _("What it means"),
    "found": _("Known to the upstream"),
    "known_generation": _("Known under operation id"),
    "fault": _("Why there is no whole answer"),
    "answer": _("Answer"),
    "elapsed_ms": _("Time taken"),
    "storage_node": _("Storage node"),
    "names_operation": _("Names this operation"),
    "progress": _("Progress"),
    "revision": _("Revision"),
    "error": _("Error"),
    "owner": _("Orbit node"),
    "recovered_by": _("Recovered by"),
}
_PAYLOAD_FACTS = ("answer", "error")  # the text that the upstream or a storage node sent
_VALUES: dict[tuple[str, object], Words] = {
    ("found", True): _("yes"),
    ("found", False): _("no"),
    ("names_operation", False): _("no: it may be about an earlier generation"),
    ("result", "ACCEPTED"): _("the upstream accepted it, and that could not be written down"),
    ("result", "REFUSED"): _("the upstream refused it, and that could not be written down"),
    ("result", "UNKNOWN"): _("nobody can know from this whether it took effect"),
    ("fault", "NOT_CONNECTED"): _("no connection: nothing was sent"),
    ("fault", "TIMED_OUT"): _("the time was over"),
    ("fault", "CONNECTION_BROKEN"): _("the connection broke"),
    ("fault", "NOT_HTTP"): _("what came was not HTTP"),
    ("fault", "ANSWER_TOO_LONG"): _("the answer was too long"),
}


class Line(NamedTuple):
    """One entry of the evidence. `at` is in UTC, by the second."""

    at: str
    title: Words
    facts: list[tuple[Words, Words]]


def line(entry: Entry, *, may_read_payload: bool) -> Line:
    if not may_read_payload:
        entry = {name: HIDDEN if name in _PAYLOAD_FACTS else value for name, value in entry.items()}
    kind: str = entry["kind"]
    facts: list[tuple[Words, Words]] = [(_FACTS[name], _value(name, entry[name])) for name in _FACTS if name in entry]
    place = 1 if "request" in entry else 0
    if "status" in entry and kind == Kind.REPORT:
        facts.insert(place, (_("Reported status"), status_shown(SHOWN[NodeStatus(entry["status"])])))
    elif "status" in entry:
        facts.insert(place, (_("HTTP status"), str(entry["status"])))
    facts += [(name, str(value)) for name, value in entry.items() if name not in (*_FACTS, "kind", "at", "status")]
    at = to_datetime(parse_rfc3339(entry["at"]))
    return Line(f"{at:%Y-%m-%d %H:%M:%S}", _KINDS.get(kind, kind), facts)


def _value(name: str, value: Any) -> Words:
    if name == "elapsed_ms":
        return f"{value / 1000:.3f} s"
    if name == "progress":
        return f"{value} %"
    return _VALUES.get((name, value), str(value))


def caution(decision: Decision, entries: Sequence[Entry]) -> Words | None:
    """What the latest look-up says against a decision, or that there was none yet."""
    lookups = [entry for entry in entries if entry["kind"] == Kind.LOOKUP]
    if decision not in (Decision.SUBMITTED, Decision.NOT_SUBMITTED):
        return None
    if not lookups:
        return _("Nobody has asked the upstream yet. Ask it before you decide.")
    found = lookups[-1].get("found")
    if "known_generation" in lookups[-1]:
        return _("The upstream knows this gid from another generation; about this one it has said nothing.")
    if decision is Decision.NOT_SUBMITTED and found:
        return _("The upstream said, when it was asked last, that it does know this gid.")
    if decision is Decision.SUBMITTED and not found:
        return _("The upstream said, when it was asked last, that it does not know this gid.")
    return None
