"""Tells a task's own steps apart from the records in which the SDK keeps its sleeps, signal waits and gathers.

`decode` groups the records into `Activity` objects, for display and replays. `contract.record_names` lists them.
"""

import contextlib
import json
import re
from base64 import b64decode
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import Enum
from typing import Final

from django.db.models import Case, F, Q, QuerySet, TextField, When
from django.db.models.functions import Substr

from tasks_app.contract import record_names
from tasks_app.contract.record_names import RecordKind, kind_of
from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx
from tasks_app.limits import SIGNAL_PREFIX
from tasks_app.models import Step, Task
from tasks_app.states import StepState, WaitKind

_DEADLINE: Final = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}(?:Z|-00:0[01])")
# A gather's `parent` is a task ID, optionally followed by up to four words that are a fingerprint of the children.
_PARENT: Final = re.compile(r"(?P<task_id>[0-9a-f]{32})(?: \w+){0,4}")
# These records are not activities of their own.
_BOOKKEEPING: Final = {
    *(RecordKind.RESULT_MARKER, RecordKind.GATHER_PART, RecordKind.LOOSE_MATCH),
    *(RecordKind.FAILED_TRY, RecordKind.BRANCH_CHILD, RecordKind.CALLS),
}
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
    handler_records = [step for name, step in records.items() if kind_of(name) not in _BOOKKEEPING]
    all_activities = [_activity(step, records, awaited_signals) for step in handler_records]
    # A record that ends another activity, such as "NAME:over", is not an activity of its own.
    endings = {
        activity.last.name
        for activity in all_activities
        if activity.last is not None and activity.last is not activity.first
    }
    return [activity for activity in all_activities if activity.first.name not in endings]


def _activity(step: Step, records: Mapping[str, Step], awaited_signals: Collection[str]) -> Activity:
    if step.state == StepState.SIGNAL:
        signal = step.name.removeprefix(SIGNAL_PREFIX)
        return Activity(Kind.SIGNAL, signal, step, step, signals=(signal,))

    kind, activity = kind_of(step.name), None
    if kind is RecordKind.SIGNAL_WAIT:
        activity = _numbered_wait(step, records)
    elif kind is RecordKind.EXCEPTION:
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
            return Activity(Kind.EXCEPTION, name, step, records.get(record_names.release_name(step.name)), error=error)
    return None


def _sleep_or_signal_wait(
    step: Step, until_text: str, records: Mapping[str, Step], awaited_signals: Collection[str]
) -> Activity | None:
    if _DEADLINE.fullmatch(until_text) is None:
        return None
    # A timeout is final: this wait ignores a signal that arrives after it.
    last = records.get(record_names.timeout_name(step.name)) or records.get(SIGNAL_PREFIX + step.name)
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
        name="" if record_names.is_gather_name(step.name) else step.name,
        first=step,
        last=records.get(record_names.outcomes_name(step.name)),
        parent_id=parent["task_id"],
        child_ids=tuple(digits[start : start + _ID_DIGITS] for start in range(0, len(digits), _ID_DIGITS)),
        matched_loosely=record_names.loose_match_name(step.name) in records,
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
    last = records.get(record_names.timeout_name(step.name))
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
    if record_names.result_marker_name(step.name) in records:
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
