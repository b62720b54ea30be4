"""Decides which recorded steps and signals a replay inherits, and copies them.

The original task's records never change, so they still show what went wrong. No edit here removes a once-only step or
the record of submitted children: only a replay with `steps=False` repeats those.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from tasks_app import errors, ids
from tasks_app.databases.transactions import Tx
from tasks_app.domain.audit import Actor
from tasks_app.domain.tasks import steps
from tasks_app.instants import to_datetime
from tasks_app.limits import SIGNAL_PREFIX
from tasks_app.models import Step, Task
from tasks_app.states import Steps, StepState

# The SDK stores its waits as steps. See `sdk/orbit_sdk/worker/handling/steps.py`.
_TIMED_OUT: Final = ":over"  # follows the name of a signal that did not arrive in time
_CHILDREN_ENDED: Final = ":ended"
_RESULT_MARKER: Final = "result of step "
_DEADLINE_MEMBERS: Final = frozenset({"until"})
_CHILDREN_MEMBERS: Final = frozenset({"parent", "children"})


@dataclass(frozen=True, slots=True)
class SignalCorrection:
    """Replaces a signal, or the timeout of a wait for it. `payload` is JSON text. With None, the replay waits again."""

    name: str
    payload: str | None


@dataclass(frozen=True, slots=True)
class Edits:
    """How a replay differs from its original. `payload` is JSON text.

    `rerun_repeatable` discards the results of repeatable steps. With `signal`, it applies only to the steps that were
    recorded after that signal, because the others cannot depend on it.
    """

    payload: str | None = None
    signal: SignalCorrection | None = None
    rerun_repeatable: bool = False

    def for_audit(self) -> dict[str, Any]:
        """Describes the edits without their content, because reading the audit log does not need `read_payload`."""
        described: dict[str, Any] = {}
        if self.payload is not None:
            described["payload_edited"] = True
        if self.signal is not None:
            described["signal_removed" if self.signal.payload is None else "signal_replaced"] = self.signal.name
        if self.rerun_repeatable:
            described["steps_discarded"] = "repeatable"
        return described


NO_EDITS: Final = Edits()


class Records:
    """The completed steps and the signals of a task, in the order in which they were first recorded."""

    def __init__(self, task_id: str) -> None:
        self.all = list(Step.objects.filter(task_id=task_id, state__in=steps.FINISHED).order_by("number"))
        self._by_name = {step.name: step for step in self.all}

    def inherited(self, edits: Edits) -> list[Step]:
        """The records that a replay keeps unchanged. Raises FailedPrecondition if the task has no such signal."""
        signal = None if edits.signal is None else edits.signal.name
        discarded = self.repeatable(after_signal=signal) if edits.rerun_repeatable else []
        if signal is not None:
            discarded += self._of_signal(signal)
        names = {step.name for step in discarded}
        return [step for step in self.all if step.name not in names]

    def signals(self) -> dict[str, str | None]:
        """The payload of each received signal by name, and None for each wait for a signal that timed out."""
        found: dict[str, str | None] = {}
        for step in self.all:
            if step.state == StepState.SIGNAL:
                found.setdefault(step.name.removeprefix(SIGNAL_PREFIX), step.result or "null")
            elif self._is_timeout(step):
                found[step.name.removesuffix(_TIMED_OUT)] = None
        return found

    def once_only(self) -> list[Step]:
        return [step for step in self.all if step.begun_at is not None]

    def repeatable(self, *, after_signal: str | None = None) -> list[Step]:
        """The steps that the handler allows to run twice. Waits and gathers are not among them."""
        first = 0
        if after_signal is not None:
            first = min(step.number for step in self._of_signal(after_signal) if not _has_deadline(step))
        plain = [step for step in self.all if step.state == StepState.DONE and step.begun_at is None]
        return [step for step in plain if step.number > first and not self._is_internal(step)]

    def has_children(self) -> bool:
        return any(_members(step) == _CHILDREN_MEMBERS for step in self.all)

    def _of_signal(self, name: str) -> list[Step]:
        """The signal, and the deadline and timeout of the wait for it. A replay that kept those would not wait."""
        signal, timeout, deadline = map(self._by_name.get, (SIGNAL_PREFIX + name, name + _TIMED_OUT, name))
        found = [] if signal is None else [signal]
        if timeout is not None and self._is_timeout(timeout):
            found.append(timeout)
        if not found:
            message = "the task has not received this signal"
            raise errors.FailedPrecondition.about("signal", "was not received", message)
        return [*found, deadline] if deadline is not None and _has_deadline(deadline) else found

    def _is_timeout(self, step: Step) -> bool:
        if not step.name.endswith(_TIMED_OUT) or step.begun_at is not None:
            return False
        deadline = self._by_name.get(step.name.removesuffix(_TIMED_OUT))
        return deadline is not None and _has_deadline(deadline)

    def _is_internal(self, step: Step) -> bool:
        if step.name.startswith(_RESULT_MARKER) or self._is_timeout(step):
            return True
        owner = self._by_name.get(step.name.removesuffix(_CHILDREN_ENDED), step)
        return _has_deadline(step) or _members(owner) == _CHILDREN_MEMBERS


def _has_deadline(step: Step) -> bool:
    return _members(step) == _DEADLINE_MEMBERS


def _members(step: Step) -> frozenset[str]:
    """The members of a result that may be a record of the SDK. A once-only step or a signal never is one."""
    if step.state != StepState.DONE or step.begun_at is not None or not (step.result or "").startswith("{"):
        return frozenset()
    return frozenset(json.loads(step.result or "", parse_int=str))


def mark_of_replay(source_id: str, edits: Edits) -> Steps:
    """Returns the `steps` column of the replay."""
    if edits.signal is None and not edits.rerun_repeatable:
        return steps.mark_of_done(source_id)
    states = {step.state for step in Records(source_id).inherited(edits)}
    if edits.signal is not None and edits.signal.payload is not None:
        states.add(StepState.SIGNAL)
    return steps.mark_of(states)


def copy_to_replay(tx: Tx, source_id: str, task_id: str, mark: Steps, edits: Edits, actor: Actor) -> None:
    """Stores the inherited records and the corrected signal. Raises FailedPrecondition if they exceed the limit."""
    records = Records(source_id)
    copies = records.inherited(edits)
    if edits.signal is not None and edits.signal.payload is not None:
        name, payload = SIGNAL_PREFIX + edits.signal.name, edits.signal.payload
        kept_names = {step.name for step in copies}
        replaced = (name, edits.signal.name + _TIMED_OUT)
        number = min(step.number for step in records.all if step.name in replaced and step.name not in kept_names)
        corrected = Step(name=name, number=number, state=StepState.SIGNAL, result=payload, decided_by=actor.name)
        corrected.size, corrected.done_at = steps.result_bytes(payload), to_datetime(tx.now_us)
        copies = sorted([*copies, corrected], key=lambda step: step.number)
        _require_room_in_frame(copies)
    for step in copies:
        step.step_id, step.task_id, step.attempt = ids.new_id(tx.now_us), task_id, 0
    Step.objects.bulk_create(copies)
    Task.objects.filter(task_id=task_id).update(steps=mark)


def _require_room_in_frame(records: Sequence[Step]) -> None:
    if sum(steps.entry_bytes(step.name, step.size) for step in records) > steps.STEPS_BYTES_MAX:
        raise errors.FailedPrecondition.about("payload", steps.FRAME_FULL, steps.FRAME_FULL)
