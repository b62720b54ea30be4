"""Builds the evidence of an intent: a JSON array of entries, each with `kind`, `at` and further facts.

SUBMIT       the submit call: request, duration, response excerpt, error
RECOVERED    the owning process died or failed before it recorded the outcome
LOOKUP       the upstream's response to a read-only lookup
REPORT       a storage node reported on the intent while it was UNKNOWN
NODE_ERROR   a storage node failed to run a delete command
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


# Only the latest entries of repeatable kinds are kept.
_KEPT = {Kind.LOOKUP: EVIDENCE_LOOKUPS_MAX, Kind.REPORT: EVIDENCE_REPORTS_MAX, Kind.NODE_ERROR: EVIDENCE_REPORTS_MAX}


def with_entry(evidence: str | None, kind: Kind, at_us: int, facts: Facts) -> str:
    entries = [*entries_of(evidence), {"kind": kind, "at": format_rfc3339(at_us), **facts}]
    if kind in _KEPT:
        of_kind = [entry for entry in entries if entry["kind"] == kind]
        for oldest in of_kind[: -_KEPT[kind]]:
            entries.remove(oldest)
    return json.dumps(entries, ensure_ascii=False, separators=(",", ":"))


def may_have_lost_entries(entries: Sequence[Facts]) -> bool:
    return any(sum(entry["kind"] == kind for entry in entries) >= kept for kind, kept in _KEPT.items())


def entries_of(evidence: str | None) -> list[dict[str, Any]]:
    return [] if evidence is None else json.loads(evidence)
