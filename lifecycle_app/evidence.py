"""Builds the evidence of an intent: a JSON array of what was learned, in order, for the operator who decides.

SUBMIT       the one call: request, time, answer as far as read, fault
RECOVERED    the owner was gone before it wrote the outcome down
LOOKUP       what the upstream said when it was asked again, read-only
REPORT       a storage node reported about it while it was not certain
NODE_ERROR   a storage node could not do what it was told
"""

import json
from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import Any

from lifecycle_app.limits import EVIDENCE_LOOKUPS_MAX, EVIDENCE_REPORTS_MAX
from tasks_app.instants import format_rfc3339

Facts = Mapping[str, Any]


class Kind(StrEnum):
    SUBMIT = "SUBMIT"
    RECOVERED = "RECOVERED"
    LOOKUP = "LOOKUP"
    REPORT = "REPORT"
    NODE_ERROR = "NODE_ERROR"


# Only the latest entries of repeatable kinds are kept. The entry for the call itself is never dropped.
_KEPT = {Kind.LOOKUP: EVIDENCE_LOOKUPS_MAX, Kind.REPORT: EVIDENCE_REPORTS_MAX, Kind.NODE_ERROR: EVIDENCE_REPORTS_MAX}


def with_entry(evidence: str | None, kind: Kind, at_us: int, facts: Facts) -> str:
    """The evidence with one more entry, as JSON text."""
    entries = [*entries_of(evidence), {"kind": kind, "at": format_rfc3339(at_us), **facts}]
    same = [entry for entry in entries if entry["kind"] == kind]
    for oldest in same[: -_KEPT.get(kind, len(same))]:
        entries.remove(oldest)
    return json.dumps(entries, ensure_ascii=False, separators=(",", ":"))


def may_have_lost_entries(entries: Sequence[Facts]) -> bool:
    """Whether a kind has reached its limit, so that older entries of it may have been dropped."""
    return any(sum(entry["kind"] == kind for entry in entries) >= kept for kind, kept in _KEPT.items())


def entries_of(evidence: str | None) -> list[dict[str, Any]]:
    return [] if evidence is None else json.loads(evidence)
