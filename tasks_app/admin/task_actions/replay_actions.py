"""Actions for a task that ended without success: run it again as a new task, or dismiss it."""

from dataclasses import dataclass
from typing import Final

from django.urls import reverse
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.forms.actions import ActionForm, AdminAction, AdminActions, FormData, Outcome
from tasks_app.admin.task_actions.replay_forms import CorrectSignalForm, EditAndReplayForm, ReplayForm, StepChoice
from tasks_app.admin.task_actions.task_forms import guarded, is_dead_letter, seen_state
from tasks_app.contract.celery_calls import hides_arguments
from tasks_app.domain.controls import replays
from tasks_app.domain.operators.rights import Operator, Right, allowed
from tasks_app.domain.workflows.inheritance import Edits, Records, SignalCorrection
from tasks_app.models import Task
from tasks_app.states import NOT_STARTED, REPLAYABLE, RetryMode, Steps, TaskState

UNDO_SECONDS: Final = 10
RETRY_OR_REPLAY: Final = _(
    "Retry and Replay both run this task again as a new task. Retry takes one click and can be undone for 10 seconds. "
    "Replay lets you first choose the priority and which steps to repeat."
)

ACTIONS = AdminActions(seen=seen_state)


@dataclass(frozen=True)
class EditingReplay(AdminAction):
    def is_allowed_for(self, operator: Operator) -> bool:
        return super().is_allowed_for(operator) and operator.may(Right.REPLAY) and operator.may(Right.READ_PAYLOAD)


def _is_replayable(task: Task) -> bool:
    # If A was retried as B and Undo canceled B, A can be replayed again. Replaying B too would do the work twice.
    return not (task.replayed_as or task.erased_at) and task.state in REPLAYABLE and not replays.was_undone(task)


@ACTIONS.add(
    "retry",
    _("Retry"),
    _("This task is marked as safe to retry. It runs again as a new task, which skips the completed steps."),
    right=Right.REPLAY,
    form=ActionForm,
    # A single click must not repeat a step that may have taken effect.
    applies_to=lambda task: is_dead_letter(task) and task.retry_mode == RetryMode.SAFE and task.steps != Steps.OPEN,
    is_at_once=True,
)
def _retry(operator: Operator, task: Task, data: FormData) -> Outcome:
    principal = allowed(operator, Right.REPLAY, task)
    receipt = replays.replay(principal, task.pk, key=data["key"], delay_ms=UNDO_SECONDS * 1000, actor=operator.actor)
    message = _("The task runs again in %(seconds)s seconds, as task %(task)s. You can undo this until it starts.")
    return Outcome(message % {"seconds": UNDO_SECONDS, "task": receipt.task_id})


def _can_be_undone(task: Task) -> bool:
    replay = Task.objects.filter(task_id=task.replayed_as, state__in=sorted(NOT_STARTED), attempts=0)
    return task.state == TaskState.FAILED and task.replayed_as is not None and replay.exists()


@ACTIONS.add(
    "undo-retry",
    _("Undo"),
    _("Cancels the new task before it starts."),
    right=Right.REPLAY,
    form=ActionForm,
    applies_to=_can_be_undone,
    seen=lambda task: "",  # The form records no state of this task, so it is never refused as stale.
    is_at_once=True,
)
def _undo_retry(operator: Operator, task: Task, data: FormData) -> Outcome:
    replays.undo(allowed(operator, Right.REPLAY, task), task.pk, actor=operator.actor)
    return Outcome(_("The new task was canceled before it started."))


@ACTIONS.add(
    "replay",
    _("Replay"),
    _("Runs this task again as a new task, with the same queue and payload. This task keeps its state and history."),
    right=Right.REPLAY,
    form=ReplayForm,
    applies_to=_is_replayable,
)
def _replay_unchanged(operator: Operator, task: Task, data: FormData) -> Outcome:
    return _replay(operator, task, data)


def _replay(
    operator: Operator, task: Task, data: FormData, payload: str | None = None, signal: SignalCorrection | None = None
) -> Outcome:
    step_choice = data.get("steps")
    keeps_steps = step_choice != StepChoice.START_OVER
    receipt = replays.replay(
        allowed(operator, Right.REPLAY, task),
        task.pk,
        key=data["key"],
        priority=data.get("priority"),
        steps=keeps_steps,
        edits=Edits(payload, signal, rerun_repeatable=step_choice == StepChoice.RERUN_REPEATABLE),
        reason=data["reason"],
        actor=operator.actor,
    )
    message = _("The task was replayed as task %(task)s.") % {"task": receipt.task_id}
    return Outcome(message, address=reverse("admin:tasks_app_task_change", args=[receipt.task_id]))


def _edit_and_replay(operator: Operator, task: Task, data: FormData) -> Outcome:
    operator.require(Right.SUBMIT_TASK)
    is_edited = data["payload"] != task.payload
    return _replay(operator, task, data, payload=data["payload"] if is_edited else None)


def _correct_signal(operator: Operator, task: Task, data: FormData) -> Outcome:
    operator.require(Right.RECONCILE)
    return _replay(operator, task, data, signal=SignalCorrection(data["signal"], data["payload"]))


def _has_editable_payload(task: Task) -> bool:
    return _is_replayable(task) and not task.is_sensitive and not hides_arguments(task.payload)


def _has_correctable_signal(task: Task) -> bool:
    return _is_replayable(task) and task.steps != Steps.NONE and bool(Records(task.pk).signals())


# These two are not added with the decorator, because they are of a subclass of `AdminAction`.
ACTIONS += [
    EditingReplay(
        "edit-and-replay",
        _("Edit and replay"),
        _("Runs this task again as a new task with the payload below. This task keeps its payload and history."),
        right=Right.SUBMIT_TASK,
        run=_edit_and_replay,
        form=EditAndReplayForm,
        applies_to=_has_editable_payload,
        seen=seen_state,
    ),
    EditingReplay(
        "correct-signal",
        _("Correct signal"),
        _(
            "Replays this task with a corrected signal. Completed once-only steps do not run again, even if they "
            "used the wrong value. This task keeps the original signal in its history."
        ),
        right=Right.RECONCILE,
        run=_correct_signal,
        form=CorrectSignalForm,
        applies_to=_has_correctable_signal,
        seen=seen_state,
    ),
]


@ACTIONS.add(
    "dismiss",
    _("Dismiss"),
    _(
        "Removes this task from the dead letters without running it. The task and its error are kept, "
        "but a sensitive task loses its arguments, error message and logs, and cannot be replayed."
    ),
    right=Right.DISMISS,
    applies_to=is_dead_letter,
    is_dangerous=True,
)
def _dismiss(operator: Operator, task: Task, data: FormData) -> Outcome:
    replays.dismiss(allowed(operator, Right.DISMISS, task), task.pk, reason=data["reason"], **guarded(operator, data))
    return Outcome(_("The task was removed from the dead letters."))
