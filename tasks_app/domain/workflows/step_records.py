"""Tells a task's own steps apart from the records in which the SDK keeps its sleeps, signal waits and gathers.

`decode` groups the records into `Activity` objects, for display and replays. The SDK uses these names and results:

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

DIGEST is a hash of a name. Anything else, such as the records of another SDK, is an ordinary step.
"""

import contextlib
import json
import re
from base64 import b64decode
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import Enum
from hashlib import blake2b
from typing import Final

from django.db.models import Case, F, Q, QuerySet, TextField, When
from django.db.models.functions import Substr

from tasks_app.contract.limits import CALLS_PREFIX
from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx
from tasks_app.limits import SIGNAL_PREFIX
from tasks_app.models import Step, Task
from tasks_app.states import StepState, WaitKind

_DEADLINE: Final = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}(?:Z|-00:0[01])")
# A gather's `parent` is a task ID, optionally followed by up to four words that are a fingerprint of the children.
_PARENT: Final = re.compile(r"(?P<task_id>[0-9a-f]{32})(?: \w+){0,4}")
_GENERATED_NAME: Final = re.compile(r"gather \d+(?: of [0-9a-f]{16})?(?: in step [0-9a-f]+)?")
_RESULT_MARKER: Final = re.compile(r"result of step [0-9a-f]{16}")
_GATHER_PART: Final = re.compile(r"part \d+ of gather [0-9a-f]{16}")
_LOOSE_MATCH: Final = re.compile(r"loose match of gather [0-9a-f]{16}")
_BRANCH_CHILD: Final = re.compile(r"child [0-9a-f]{16} of a branch")
_EXCEPTION: Final = re.compile(r"exception \d+ of step [0-9a-f]{16}")
_FAILED_TRY: Final = re.compile(r"try \d+ of step [0-9a-f]{16}")
_SIGNAL_WAIT: Final = re.compile(r"wait \d+ for signals [0-9a-f]{16}")
_ID_DIGITS: Final = 32
_SHORT_RESULT_BYTES: Final = 128  # A deadline is shorter.
_GATHER_OPENINGS: Final = ('{"parent":', '{"children')  # They have the same length.


class Kind(Enum):
    STEP = "step"
    SLEEP = "sleep"
    SIGNAL = "signal"
    GATHER = "gather"
    EXCEPTION = "exception"


@dataclass(frozen=True, slots=True)
class Activity:
    """One thing that the handler did. `first` is the record that began it, and `last` the one that ended it, if any."""

    kind: Kind
    name: str  # empty for a gather that the handler did not name
    first: Step
    last: Step | None = None
    until: datetime | None = None
    parent_id: str | None = None  # of a gather's children; for a replay, this is the original task
    child_ids: tuple[str, ...] = ()
    matched_loosely: bool = False
    error: str = ""
    signals: tuple[str, ...] = ()  # the one that was received, or else all that the wait is for


def activities(task: Task, awaited_signals: list[str]) -> list[Activity]:
    if not task.steps:
        return []
    steps = outline(Step.objects.filter(task_id=task.task_id).exclude(state=StepState.UNDONE).order_by("number"))
    if task.is_sensitive:
        conceal(steps)
    return decode(steps, awaited_signals)


def outline(steps: QuerySet[Step]) -> list[Step]:
    """Returns the records with only those results that `decode` needs. The others, which can be large, are deferred."""
    is_needed = (
        Q(size__lte=_SHORT_RESULT_BYTES)
        | Q(state=StepState.SIGNAL)
        | Q(name__startswith="exception ")
        | Q(name__contains=" for signals ")
        | Q(opening__in=_GATHER_OPENINGS)
    )
    needed_result = Case(When(is_needed, then=F("result")), output_field=TextField())
    with_opening = steps.alias(opening=Substr("result", 1, len(_GATHER_OPENINGS[0]), output_field=TextField()))
    records: list[Step] = []
    for step in with_opening.defer("result").annotate(needed_result=needed_result):
        if step.needed_result is not None or not step.size:
            step.result = step.needed_result
        records.append(step)
    return records


def has_deferred_result(step: Step) -> bool:
    return "result" not in vars(step)  # `get_deferred_fields` is too slow for thousands of records.


def conceal(steps: Iterable[Step]) -> None:
    """Hides, in memory, the results and exceptions in a sensitive task's records, which may quote its payload."""
    for activity in decode(steps):
        if activity.kind is Kind.EXCEPTION:
            exception = {"classes": [activity.error.partition(":")[0]], "message": ""}
            activity.first.result = json.dumps({"step": activity.name, "exception": exception})
        elif activity.kind is Kind.STEP and activity.first.state == StepState.DONE:
            activity.first.result = "null"
        elif activity.kind is Kind.GATHER and activity.last is not None:
            activity.last.result = "null"


def decode(steps: Iterable[Step], awaited_signals: Collection[str] = ()) -> list[Activity]:
    records = {step.name: step for step in steps}
    handler_records = [step for name, step in records.items() if not _is_bookkeeping(name)]
    all_activities = [_activity(step, records, awaited_signals) for step in handler_records]
    # A record that ends another activity, such as "NAME:over", is not an activity of its own.
    endings = {
        activity.last.name
        for activity in all_activities
        if activity.last is not None and activity.last is not activity.first
    }
    return [activity for activity in all_activities if activity.first.name not in endings]


def _is_bookkeeping(name: str) -> bool:
    tests = (is_result_marker, is_gather_part, is_loose_match, is_failed_try, is_branch_child, is_call_record)
    return any(test(name) for test in tests)


def is_result_marker(name: str) -> bool:
    return _RESULT_MARKER.fullmatch(name) is not None


def is_gather_part(name: str) -> bool:
    return _GATHER_PART.fullmatch(name) is not None


def is_loose_match(name: str) -> bool:
    return _LOOSE_MATCH.fullmatch(name) is not None


def is_branch_child(name: str) -> bool:
    return _BRANCH_CHILD.fullmatch(name) is not None


def is_call_record(name: str) -> bool:
    return name.startswith(CALLS_PREFIX)


def is_failed_try(name: str) -> bool:
    return _FAILED_TRY.fullmatch(name) is not None


def result_marker_name(step: str) -> str:
    return f"result of step {_digest(step)}"


def _digest(name: str) -> str:
    return blake2b(name.encode(), digest_size=8).hexdigest()


def _activity(step: Step, records: Mapping[str, Step], awaited_signals: Collection[str]) -> Activity:
    if step.state == StepState.SIGNAL:
        signal = step.name.removeprefix(SIGNAL_PREFIX)
        return Activity(Kind.SIGNAL, signal, step, step, signals=(signal,))

    activity = None
    if _SIGNAL_WAIT.fullmatch(step.name):
        activity = _numbered_wait(step, records)
    elif _EXCEPTION.fullmatch(step.name):
        activity = _caught_exception(step, records)
    if activity is not None:
        return activity

    members = _wait_members(step, records)
    # A result with an invalid date or invalid base64 belongs to an ordinary step.
    with contextlib.suppress(ValueError, OverflowError):
        if members.keys() == {"until"}:
            activity = _sleep_or_signal_wait(step, members["until"], records, awaited_signals)
        elif members.keys() == {"parent", "children"}:
            activity = _gather(step, members, records)
    return activity or Activity(Kind.STEP, step.name, step)


def _caught_exception(step: Step, records: Mapping[str, Step]) -> Activity | None:
    match json.loads(step.result or "null", parse_int=float):
        case {"step": str(name), "exception": {"classes": [str(path), *_], "message": str(message)}}:
            class_name = path.rpartition(".")[2]
            error = f"{class_name}: {message}" if message else class_name
            return Activity(Kind.EXCEPTION, name, step, records.get(f"{step.name}:released"), error=error)
    return None


def _sleep_or_signal_wait(
    step: Step, until_text: str, records: Mapping[str, Step], awaited_signals: Collection[str]
) -> Activity | None:
    if _DEADLINE.fullmatch(until_text) is None:
        return None
    # A timeout is final: this wait ignores a signal that arrives after it.
    last = records.get(f"{step.name}:over") or records.get(SIGNAL_PREFIX + step.name)
    # The records of release 1.0.0 have no kind.
    is_old_signal_wait = step.wait_kind is None and (last is not None or step.name in awaited_signals)
    until = datetime.fromisoformat(until_text).astimezone(UTC)
    if step.wait_kind == WaitKind.SIGNAL or is_old_signal_wait:
        return Activity(Kind.SIGNAL, step.name, step, last, until, signals=(step.name,))
    return Activity(Kind.SLEEP, step.name, step, until=until)


def _gather(step: Step, members: Mapping[str, str], records: Mapping[str, Step]) -> Activity | None:
    parent = _PARENT.fullmatch(members["parent"])
    if parent is None:
        return None
    digits = b64decode(members["children"], validate=True).hex()
    return Activity(
        Kind.GATHER,
        name="" if _GENERATED_NAME.fullmatch(step.name) else step.name,
        first=step,
        last=records.get(f"{step.name}:ended"),
        parent_id=parent["task_id"],
        child_ids=tuple(digits[start : start + _ID_DIGITS] for start in range(0, len(digits), _ID_DIGITS)),
        matched_loosely=f"loose match of gather {_digest(step.name)}" in records,
    )


def _numbered_wait(step: Step, records: Mapping[str, Step]) -> Activity | None:
    match json.loads(step.result or "null", parse_int=float):
        case {"signals": [_, *_] as names, "until": str() | None as text}:
            signals = tuple(map(str, names))
        case _:
            return None
    try:
        until = None if text is None else datetime.fromisoformat(text).astimezone(UTC)
    except ValueError, OverflowError:
        return None
    last = records.get(f"{step.name}:over")
    received = [records[SIGNAL_PREFIX + name] for name in signals if SIGNAL_PREFIX + name in records]
    if last is None and received:
        last = min(received, key=lambda signal: signal.number)
        signals = (last.name.removeprefix(SIGNAL_PREFIX),)
    return Activity(Kind.SIGNAL, " / ".join(signals), step, last, until, signals=signals)


def _wait_members(step: Step, records: Mapping[str, Step]) -> dict[str, str]:
    """Returns the parsed result if it may be that of a sleep, signal wait or gather, or else {}."""
    if step.begun_at is not None or has_deferred_result(step):  # Only a once-only step has `begun_at`.
        return {}
    text = step.result or ""
    if not text.startswith("{") or not ('"until"' in text or '"children"' in text):
        return {}
    if result_marker_name(step.name) in records:
        return {}
    members = json.loads(text, parse_int=float)  # `int` refuses very long numbers.
    return members if all(isinstance(value, str) for value in members.values()) else {}


def query_by_name(tx: Tx, columns: Sequence[str], wanted: Iterable[tuple[str, str]]) -> Query:
    """Selects the records with these pairs of a task's ID and a name."""
    # For `name = …`, PostgreSQL may read all the task's rows through another index. Only this one gives their order.
    select = (
        f"SELECT {', '.join(columns)} FROM orbit_step{tx.dialect.force_unique_index('step_name_unique')}"
        " WHERE task_id = {task_id} AND name >= {first} AND name <= {last} ORDER BY name LIMIT 1"
    )
    ranges = sorted({(task_id, name, name) for task_id, name in wanted})
    return tx.dialect.for_each(select, ["task_id", "first", "last"], ranges)
