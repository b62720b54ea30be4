"""The names and formats of records. The server reads them too.

An argument `scope` is the step inside which a wait or a gather is called, or None outside steps. A name that contains a
step's name uses a digest of it, so that its length is fixed.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from hashlib import blake2b
from typing import Any, Final, Literal, Self, TypeGuard

from orbit_sdk.contract.gathers import packed, unpacked
from orbit_sdk.contract.limits import CALLS_PREFIX, SIGNAL_PREFIX
from orbit_sdk.encoding.text_forms import format_instant, parse_instant
from orbit_sdk.worker.workflows.exception_records import ExceptionRecord

WaitKind = Literal["SLEEP", "SIGNAL"]  # what a recorded deadline belongs to; Orbit stores it beside the record

LAST_TRY: Final = "last"  # The value recorded for a step's failed try if the step is not tried again.
# A deadline is in UTC and ends in Z. Those that releases before 2.0 have recorded end in -00:00 or -00:01.
_DEADLINE: Final = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}(?:Z|-00:0[01])")
_PARENT: Final = re.compile(r"[0-9a-f]{32}(?: \w+){0,4}")  # a task id, and the four parts of a fingerprint
_GATHER_NAME: Final = re.compile(r"gather (?P<number>\d+)(?P<children> of \w{16})?(?P<scope>| in step \w{16})")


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


def result_marker_name(step: str) -> str:
    return f"result of step {digest([step])}"


def signal_name(signal: str) -> str:
    return SIGNAL_PREFIX + signal


def signal_wait_name(signals: Sequence[str], scope: str | None, number: int) -> str:
    return f"wait {number} for signals {digest([scope or '', *sorted(signals)])}"


def timeout_name(wait: str) -> str:
    return f"{wait}:over"


def try_name(task_id: str, step: str, number: int) -> str:
    # A replay has another task id, so its steps get all their tries.
    return f"try {number} of step {digest([task_id, step])}"


def gather_name(number: int, scope: str | None = None) -> str:
    return f"gather {number}{scope_suffix(scope)}"


def branch_gather_name(number: int, children: str, scope: str | None) -> str:
    """Name a gather in a branch. `children` is the digest of its children."""
    return f"gather {number} of {children}{scope_suffix(scope)}"


def numbered_gathers(names: Iterable[str]) -> Iterator[tuple[int, str, str]]:
    """Yield the number, the `scope_suffix` and the name for each name that `gather_name` has made."""
    for name in names:
        match = _GATHER_NAME.fullmatch(name)
        if match and not match["children"] and int(match["number"]):
            yield int(match["number"]), match["scope"], name


def scope_of_branch_gather(name: str) -> str | None:
    """Return the `scope_suffix` in a name that `branch_gather_name` has made, and None for any other name."""
    match = _GATHER_NAME.fullmatch(name)
    return match["scope"] if match and match["children"] else None


def is_default_gather_name(name: str, scope: str | None) -> bool:
    """Whether `name` comes from `gather_name` or `branch_gather_name` with this scope."""
    match = _GATHER_NAME.fullmatch(name)
    return match is not None and match["scope"] == scope_suffix(scope)


def scope_suffix(scope: str | None) -> str:
    return "" if scope is None else f" in step {digest([scope])}"


def outcomes_name(gather: str) -> str:
    """Name a gather's second record, which has the outcomes of its children."""
    return f"{gather}:ended"


def gather_of_outcomes(name: str) -> str | None:
    """Undo `outcomes_name`, or return None if the name has another form."""
    return name.removesuffix(":ended") if name.endswith(":ended") else None


def branch_child_name(key: str) -> str:
    # In a replay, the key differs before its last colon, so only the rest identifies the child.
    return f"child {digest([key.rpartition(':')[2]])} of a branch"


def is_branch_child_name(name: str) -> bool:
    return re.fullmatch(r"child [0-9a-f]{16} of a branch", name) is not None


def exception_name(step: str, number: int) -> str:
    # Exceptions are numbered, because a loop can make one step raise many times.
    return f"exception {number} of step {digest([step])}"


def release_name(exception: str) -> str:
    return f"{exception}:released"


def cleanup_name(gather: str) -> str:
    """Name the record which says that a cancelled branch has begun this gather."""
    return f"{CALLS_PREFIX}cleanup {digest([gather])}"


def is_gather(value: object) -> TypeGuard[dict[str, Any]]:
    return _has_members(value, "parent", "children") and _PARENT.fullmatch(str(value["parent"])) is not None


def _has_members(value: object, *members: str) -> TypeGuard[dict[str, Any]]:
    return isinstance(value, dict) and value.keys() == set(members)


def digest(texts: Iterable[str]) -> str:
    return blake2b("\n".join(texts).encode(errors="backslashreplace"), digest_size=8).hexdigest()
