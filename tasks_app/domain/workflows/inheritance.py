"""Decides which recorded steps and signals a replay inherits, and copies them.

An operator can leave some records out with `Edits`. The original's records never change, so they still show what went
wrong. Once-only steps and gathers survive every edit, and only starting over repeats their work.

An `Activity` is one step, wait or gather, with the `first` and the `last` of its records. `last` is None until it ends.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import batched
from typing import Any, Final

from django.db.models import Q, QuerySet, Subquery

from tasks_app import errors, ids
from tasks_app.contract import gathers
from tasks_app.contract.record_names import RecordKind, kind_of
from tasks_app.databases import dialect
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx
from tasks_app.domain.audit import Actor
from tasks_app.domain.queries.tree_links import in_batches
from tasks_app.domain.workflows import step_records, step_totals, steps
from tasks_app.domain.workflows.children import is_flow
from tasks_app.domain.workflows.step_records import Activity, Kind
from tasks_app.instants import to_datetime
from tasks_app.limits import SIGNAL_PREFIX
from tasks_app.models import IdempotencyRecord, Operation, Step, Task
from tasks_app.states import Steps, StepState, TaskState

_COPIES_PER_STATEMENT: Final = 200
# The children that a replay of their parent submits again. A superseded child has left its work to a later call.
NEVER_STARTED: Final = Q(
    state__in=[TaskState.CANCELED, TaskState.EXPIRED], attempts=0, superseded_by=None, replayed_as=None
)


@dataclass(frozen=True, slots=True)
class SignalCorrection:
    """Replaces a signal, or the timeout of a wait for it. `payload` is JSON text. With None, the replay waits again."""

    name: str
    payload: str | None


@dataclass(frozen=True, slots=True)
class Edits:
    """`payload` is JSON text.

    `rerun_repeatable` discards the results of repeatable steps. With `signal`, it applies only to the steps that were
    recorded after that signal, because the others cannot depend on it.

    `skip_changed_calls` discards only the records of the calls between steps, as every correction does too.
    """

    payload: str | None = None
    signal: SignalCorrection | None = None
    rerun_repeatable: bool = False
    skip_changed_calls: bool = False

    @property
    def corrects_input(self) -> bool:
        return self.payload is not None or self.signal is not None or self.rerun_repeatable

    def for_audit(self) -> dict[str, Any]:
        """The edits' content is left out, because reading the audit log does not need `read_payload`."""
        described: dict[str, Any] = {}
        if self.payload is not None:
            described["payload_edited"] = True
        if self.signal is not None:
            described["signal_removed" if self.signal.payload is None else "signal_replaced"] = self.signal.name
        if self.rerun_repeatable:
            described["steps_discarded"] = "repeatable"
        if self.skip_changed_calls:
            described["changed_calls_skipped"] = True
        return described


NO_EDITS: Final = Edits()


class Records:
    """The completed steps and the signals of a task, in the order in which they were first recorded.

    `all` ends with the records in `unsaved`, which list the children that an interrupted gather has submitted.
    """

    def __init__(self, task_id: str) -> None:
        self.all = step_records.outline(
            Step.objects.filter(task_id=task_id, state__in=steps.FINISHED).order_by("number")
        )
        self.unsaved = _interrupted_gathers(task_id, self.all)
        self.all += self.unsaved
        self._activities = step_records.decode(self.all)
        self._waits_by_signal: dict[str, list[Activity]] = {}
        for activity in self._activities:
            if activity.last is None:
                continue
            for name in activity.signals:
                self._waits_by_signal.setdefault(name, []).append(activity)

    def inherited(self, edits: Edits) -> list[Step]:
        signal = None if edits.signal is None else edits.signal.name
        discarded = self.repeatable(after_signal=signal) if edits.rerun_repeatable else []
        if signal is not None:
            # The records of the wait's start and end both go. With its old deadline or outcome, the replay would not
            # wait again.
            for wait in self._ended_waits(signal):
                discarded.append(wait.first)
                if wait.last is not None:
                    discarded.append(wait.last)
        # A task records each child that it submits from a *branch*, one of its own threads or asyncio tasks, and a
        # later attempt must submit those again. Edited input may lead to other children.
        if edits.corrects_input:
            discarded += [step for step in self.all if kind_of(step.name) is RecordKind.BRANCH_CHILD]
        # Without their records, the calls of other tasks match by their keys alone, whatever their arguments now are.
        if edits != NO_EDITS or any(step.state == StepState.DONE and step.decided_by for step in self.all):
            discarded += [step for step in self.all if kind_of(step.name) is RecordKind.CALLS]
        # A once-only step, which has `begun_at`, is never discarded.
        discarded_names = {step.name for step in discarded if step.begun_at is None}
        return [step for step in self.all if step.name not in discarded_names]

    def signals(self) -> dict[str, str | None]:
        """Returns the payload of each received signal by name, and None for each signal whose wait timed out."""
        payloads: dict[str, str | None] = {}
        for name in sorted(self._waits_by_signal, key=self.number_of_signal):
            ending = self._ended_waits(name)[0].last
            if ending is not None and ending.state == StepState.SIGNAL:
                payloads[name] = ending.result or "null"
            else:
                payloads[name] = None
        return payloads

    def once_only(self) -> list[Step]:
        return [step for step in self.all if step.begun_at is not None]

    def repeatable(self, *, after_signal: str | None = None) -> list[Step]:
        after_number = 0 if after_signal is None else self.number_of_signal(after_signal)
        handler_steps = [activity.first for activity in self._activities if activity.kind is Kind.STEP]
        return [step for step in handler_steps if step.begun_at is None and step.number > after_number]

    def has_children(self) -> bool:
        has_parts = any(kind_of(step.name) is RecordKind.GATHER_PART for step in self.all)
        return has_parts or any(activity.kind is Kind.GATHER for activity in self._activities)

    def number_of_signal(self, name: str) -> int:
        """Returns the place of a signal among the records: the number of the first one that ended a wait for it."""
        return min(wait.last.number for wait in self._ended_waits(name) if wait.last)

    def _ended_waits(self, name: str) -> list[Activity]:
        """Returns the activities that a correction of this signal replaces.

        These are the waits that received the signal. If none did, they are the last wait that timed out, and the signal
        itself if it came too late. Earlier timeouts stay, so that the replay reaches the signal by the same path.
        """
        waits = self._waits_by_signal.get(name)
        if not waits:
            message = "the task has not received this signal"
            raise errors.FailedPrecondition.about("signal", "was not received", message)
        received = [activity for activity in waits if activity.last and activity.last.state == StepState.SIGNAL]
        # A signal that no wait has received is an activity of a single record.
        was_awaited = any(activity.first is not activity.last for activity in received)
        if was_awaited:
            return received
        timed_out = [activity for activity in waits if activity not in received]
        return timed_out[-1:] + received


def _interrupted_gathers(task_id: str, recorded: Sequence[Step]) -> list[Step]:
    """Returns unsaved records for the children that a gather submitted but did not get to record.

    They are found by their idempotency keys. With these records, a replay does not submit them again.
    """
    receipts = _gather_receipts(task_id)
    children = {key: str(child_id) for key, child_id in receipts.values_list("idempotency_key", "task_id")}
    by_name = {step.name: step for step in recorded}

    def parsed_result(name: str) -> Any:
        return json.loads(by_name[name].result or "null", parse_int=float)  # `int` refuses very long numbers.

    parts = gathers.unrecorded_parts(task_id, children, by_name, parsed_result)
    return _unsaved_parts(parts, first_number=max((step.number for step in recorded), default=0) + 1)


def _gather_receipts(task_id: str) -> QuerySet[IdempotencyRecord]:
    prefix = gathers.key_prefix(task_id)
    return IdempotencyRecord.objects.filter(
        namespace_id=Subquery(Task.objects.filter(pk=task_id).values("namespace_id")[:1]),
        operation=Operation.TASK_SUBMIT,
        idempotency_key__range=(prefix, f"{prefix}~"),  # "~" sorts after the rest of each key with the prefix.
    )


def any_has_records(task_ids: Sequence[str]) -> bool:
    """Whether a replay of any of these tasks could inherit something, even from an interrupted gather."""
    recorded = Step.objects.filter(task_id__in=task_ids).values("task_id")
    receipts = [_gather_receipts(task_id).values("task_id") for task_id in task_ids]
    return recorded.union(*receipts, all=True).exists()


def _unsaved_parts(parts: Mapping[str, object], first_number: int) -> list[Step]:
    texts = {name: json.dumps(part, separators=(",", ":")) for name, part in parts.items()}
    return [
        Step(name=name, number=number, state=StepState.DONE, result=text, size=steps.result_bytes(text))
        for number, (name, text) in enumerate(texts.items(), first_number)
    ]


def _records_for_replay(source_id: str, records: Records, edits: Edits) -> list[Step]:
    """Returns the inherited records. If the original was canceled during a gather, that gather is reopened.

    It is replaced by parts that lack the children that never started, so the replay submits those again.
    """
    inherited = records.inherited(edits)
    waiting = [
        activity
        for activity in step_records.decode(inherited)
        if activity.kind is Kind.GATHER and activity.last is None
    ]
    canceled = Task.objects.filter(pk=source_id, state=TaskState.CANCELED).only("namespace_id")
    source = canceled.first() if waiting else None
    # A flow's gather is not reopened. Its unsuccessful children are replayed separately, before the flow.
    if source is None or is_flow(source.namespace_id, source_id):
        return inherited
    for gather in waiting:
        never_started: set[str] = set()
        for child_ids in in_batches(gather.child_ids):
            never_started.update(with_ids(Task, child_ids).filter(NEVER_STARTED).values_list("pk", flat=True))
        if not never_started:
            continue
        name, number = gather.first.name, gather.first.number
        inherited = [step for step in inherited if not gathers.is_record_of(name, step.name)]
        parts = gathers.remaining_parts(name, gather.parent_id or source_id, gather.child_ids, without=never_started)
        inherited += _unsaved_parts(parts, number)
    return sorted(inherited, key=lambda step: step.number)


def has_entered_result(task_id: str) -> bool:
    """Whether an operator has entered a step's result."""
    return Step.objects.filter(task_id=task_id, state=StepState.DONE, decided_by__isnull=False).exists()


def replay_steps_status(source_id: str, edits: Edits) -> Steps:
    totals = _totals_of(_records_for_replay(source_id, Records(source_id), edits))
    if edits.signal is not None and edits.signal.payload is not None:
        totals.signals += 1
    return totals.status


def _totals_of(records: Iterable[Step]) -> step_totals.Totals:
    totals = step_totals.Totals()
    for step in records:
        totals.add(step.name, step.state, step.size)
        totals.last_number = max(totals.last_number, step.number)
    return totals


def copy_to_replay(tx: Tx, source_id: str, task_id: str, status: Steps, edits: Edits, actor: Actor) -> None:
    records = Records(source_id)
    inherited = _records_for_replay(source_id, records, edits)
    stored = [step for step in inherited if step.step_id]
    unsaved = [step for step in inherited if not step.step_id]
    if edits.signal is not None and edits.signal.payload is not None:
        name, payload = SIGNAL_PREFIX + edits.signal.name, edits.signal.payload
        number = records.number_of_signal(edits.signal.name)
        corrected = Step(name=name, number=number, state=StepState.SIGNAL, result=payload, decided_by=actor.name)
        corrected.size = steps.result_bytes(payload)
        unsaved.append(corrected)
    for batch in batched(stored, _COPIES_PER_STATEMENT, strict=False):
        _copy_rows(tx, [step.step_id for step in batch], task_id)
    for step in unsaved:
        step.step_id = ids.new_id(tx.now_us)
        step.task_id = task_id
        step.attempt = 0  # No attempt of the replay has recorded it.
        step.done_at = to_datetime(tx.now_us)
    Step.objects.bulk_create(unsaved)
    tx.execute(*step_totals.update(task_id, _totals_of([*stored, *unsaved])))
    Task.objects.filter(task_id=task_id).update(steps=status)


def _copy_rows(tx: Tx, step_ids: Sequence[str], task_id: str) -> None:
    """Copies rows to a task, with the attempt 0. The results can be large, so they do not leave the database."""
    new_id, new_id_params = dialect.case_by_id("step_id", [(step_id, ids.new_id(tx.now_us)) for step_id in step_ids])
    changed = ("step_id", "task_id", "attempt", *step_totals.COLUMNS)
    same = ", ".join(field.attname for field in Step._meta.fields if field.attname not in changed)
    tx.execute(
        f"INSERT INTO orbit_step (step_id, task_id, attempt, {same}) SELECT {new_id}, %s, 0, {same}"
        f" FROM orbit_step{tx.dialect.force_primary_key()} WHERE step_id IN ({dialect.placeholders(step_ids)})",
        [*new_id_params, task_id, *step_ids],
    )
