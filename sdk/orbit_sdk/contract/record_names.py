"""Names the records that the SDK keeps among a task's steps, and tells their kinds from their names.

    NAME                      {"until": ...}, a sleep or the timeout of a signal wait; `wait_kind` says which
    NAME:over                 the signal wait NAME timed out
    signal:NAME               the signal NAME arrived
    NAME                      {"parent": ..., "children": ...}, a gather
    NAME:ended                the outcomes of that gather's children
    result of step DIGEST     that step is an ordinary one, although its result looks like one of these records
    part N of gather DIGEST   the children that a gather submitted before it waited for room or was interrupted
    loose match of gather DIGEST          a later attempt reused its children, despite other UUIDs or timestamps
    child DIGEST of a branch              the task published a child from a thread or an asyncio task
    orbit:calls:ID                        calls of other tasks that the task has made between its steps
    exception N of step DIGEST            {"step": ..., "exception": ...}, which the task caught
    exception N of step DIGEST:released   that exception ended an attempt after all, so the step can run again
    try N of step DIGEST                  a step with its own retries failed; the attempt has the error
    wait N for signals DIGEST             {"signals": ..., "until": ...}, a repeated wait, or one for several signals

DIGEST is a hash of a name, which keeps the length fixed. Anything else, such as a record of another SDK, is an ordinary
step. An argument `scope` is the step inside which a wait or a gather is called, or None outside steps.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum
from hashlib import blake2b
from typing import Final

from .limits import CALLS_PREFIX, SIGNAL_PREFIX

OUTCOMES_SUFFIX: Final = ":ended"
_DIGEST: Final = "[0-9a-f]{16}"


class RecordKind(Enum):
    """Each value is the pattern of the kind's names."""

    SIGNAL = f"{SIGNAL_PREFIX}.*"
    CALLS = f"{CALLS_PREFIX}.*"
    RESULT_MARKER = f"result of step {_DIGEST}"
    GATHER_PART = rf"part \d+ of gather {_DIGEST}"
    LOOSE_MATCH = f"loose match of gather {_DIGEST}"
    BRANCH_CHILD = f"child {_DIGEST} of a branch"
    EXCEPTION = rf"exception \d+ of step {_DIGEST}"
    RELEASE = rf"exception \d+ of step {_DIGEST}:released"
    FAILED_TRY = rf"try \d+ of step {_DIGEST}"
    SIGNAL_WAIT = rf"wait \d+ for signals {_DIGEST}"
    NAMED = ".*"  # a step, sleep, signal wait or gather, or the end of one


_KINDS: Final = re.compile("|".join(f"(?P<{kind.name}>{kind.value})" for kind in RecordKind), re.DOTALL)
_OF_STEP: Final = re.compile(f" of step ({_DIGEST})")
_GATHER_NAME: Final = re.compile(r"gather (?P<number>\d+)(?P<children> of \w{16})?(?P<scope>| in step \w{16})")


def kind_of(name: str) -> RecordKind:
    match = _KINDS.fullmatch(name)
    assert match is not None and match.lastgroup is not None  # NAMED matches every name.
    return RecordKind[match.lastgroup]


def step_digest_in(name: str) -> str:
    """Return the DIGEST in the name of an exception, its release or a failed try."""
    (found,) = _OF_STEP.findall(name)
    return str(found)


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


def is_gather_name(name: str) -> bool:
    return _GATHER_NAME.fullmatch(name) is not None


def is_default_gather_name(name: str, scope: str | None) -> bool:
    """Whether `name` comes from `gather_name` or `branch_gather_name` with this scope."""
    match = _GATHER_NAME.fullmatch(name)
    return match is not None and match["scope"] == scope_suffix(scope)


def scope_suffix(scope: str | None) -> str:
    return "" if scope is None else f" in step {digest([scope])}"


def part_name(gather_digest: str, number: int) -> str:
    """Numbers begin at 1."""
    return f"part {number} of gather {gather_digest}"


def loose_match_name(gather: str) -> str:
    return f"loose match of gather {digest([gather])}"


def outcomes_name(gather: str) -> str:
    """Name a gather's second record, which has the outcomes of its children."""
    return gather + OUTCOMES_SUFFIX


def gather_of_outcomes(name: str) -> str | None:
    """Undo `outcomes_name`, or return None if the name has another form."""
    return name.removesuffix(OUTCOMES_SUFFIX) if name.endswith(OUTCOMES_SUFFIX) else None


def branch_child_name(key: str) -> str:
    # In a replay, the key differs before its last colon, so only the rest identifies the child.
    return f"child {digest([key.rpartition(':')[2]])} of a branch"


def exception_name(step: str, number: int) -> str:
    # Exceptions are numbered, because a loop can make one step raise many times.
    return f"exception {number} of step {digest([step])}"


def release_name(exception: str) -> str:
    return f"{exception}:released"


def cleanup_name(gather: str) -> str:
    """Name the record which says that a cancelled branch has begun this gather."""
    return f"{CALLS_PREFIX}cleanup {digest([gather])}"


def digest(texts: Iterable[str]) -> str:
    return blake2b("\n".join(texts).encode(errors="backslashreplace"), digest_size=8).hexdigest()
