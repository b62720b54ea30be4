"""The formats of the records that `contract.record_names` lists. The server reads them too."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from typing import Any, Final, Literal, Self, TypeGuard

from orbit_sdk.contract.gathers import packed, unpacked
from orbit_sdk.encoding.text_forms import format_instant, parse_instant
from orbit_sdk.worker.workflows.exception_records import ExceptionRecord

WaitKind = Literal["SLEEP", "SIGNAL"]  # what a recorded deadline belongs to; Orbit stores it beside the record

LAST_TRY: Final = "last"  # The value recorded for a step's failed try if the step is not tried again.
# A deadline is in UTC and ends in Z. Those that releases before 2.0 have recorded end in -00:00 or -00:01.
_DEADLINE: Final = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}(?:Z|-00:0[01])")
_PARENT: Final = re.compile(r"[0-9a-f]{32}(?: \w+){0,4}")  # a task id, and the four parts of a fingerprint


class WrongFormat(ValueError):
    """A stored value is not the kind of record that the caller expects."""


def encode_deadline(until: datetime) -> dict[str, str]:
    return {"until": f"{until.astimezone(UTC):%Y-%m-%dT%H:%M:%S.%f}Z"}


def decode_deadline(value: object) -> datetime:
    if not _has_members(value, "until"):
        raise WrongFormat("the record is not a deadline")
    try:
        return parse_instant(str(value["until"]))
    except ValueError as error:
        raise WrongFormat(f"the deadline {error}") from error


@dataclass(frozen=True, slots=True)
class GatherRecord:
    """A gather whose children have all been submitted."""

    parent_id: str
    fingerprint: str  # the text of a `Fingerprint`, or empty if the record has none
    task_ids: Sequence[str]

    def encode(self) -> dict[str, str]:
        parent = f"{self.parent_id} {self.fingerprint}" if self.fingerprint else self.parent_id
        return {"parent": parent, "children": packed(self.task_ids)}

    @classmethod
    def decode(cls, value: object) -> Self:
        if not _has_members(value, "parent", "children"):
            raise WrongFormat("the record is not a gather")
        parent_id, _, fingerprint = value["parent"].partition(" ")
        return cls(parent_id, fingerprint, unpacked(value["children"]))


def encode_signal_wait(signals: Sequence[str], until: datetime | None) -> dict[str, Any]:
    return {"signals": list(signals), "until": None if until is None else format_instant(until)}


def encode_timeout(scope: str | None) -> dict[str, str] | None:
    """Return the value of the record which says that a wait for signals has timed out.

    It names the enclosing step, `scope`, so that a wait for the same signal in another step does not time out too.
    """
    return None if scope is None else {"timed_out_in": scope}


def is_timeout_in_other_step(value: object, scope: str | None) -> bool:
    return _has_members(value, "timed_out_in") and value != encode_timeout(scope)


@dataclass(frozen=True)
class ChildOutcome:
    """How a child ended. `error` is `{"code", "message", …}` if it did not succeed."""

    task_id: str
    state: str
    result: Any = None
    error: Any = None

    @property
    def succeeded(self) -> bool:
        return self.state == "SUCCEEDED"


def encode_outcome(outcome: ChildOutcome) -> dict[str, Any]:
    return asdict(outcome)


def decode_outcome(value: Mapping[str, Any]) -> ChildOutcome:
    return ChildOutcome(**value)


def encode_exception(step: str, exception: ExceptionRecord) -> dict[str, Any]:
    return {"step": step, "exception": exception}


def decode_exception(value: Mapping[str, Any]) -> ExceptionRecord:
    exception: ExceptionRecord = value["exception"]
    return exception


def is_wait_record(value: object) -> bool:
    if _has_members(value, "until"):
        return _DEADLINE.fullmatch(str(value["until"])) is not None
    return is_gather(value)


def is_gather_without_fingerprint(value: object) -> bool:
    """Whether the value is a gather as release 1.0.0 recorded it."""
    return is_gather(value) and " " not in value["parent"]


def needs_result_marker(result: object) -> bool:
    """Whether a later attempt could take this result of a step for a deadline or a gather.

    A second record, named by `result_marker_name`, then marks it as a result.
    """
    return _has_members(result, "until") or is_gather(result)


def is_gather(value: object) -> TypeGuard[dict[str, Any]]:
    return _has_members(value, "parent", "children") and _PARENT.fullmatch(str(value["parent"])) is not None


def _has_members(value: object, *members: str) -> TypeGuard[dict[str, Any]]:
    return isinstance(value, dict) and value.keys() == set(members)
