"""All actions on one task, in the order of their buttons."""

from typing import Final

from tasks_app.admin.task_actions import cancel_actions, replay_actions, resolve_actions, wake_actions
from tasks_app.admin.task_actions.replay_actions import RETRY_OR_REPLAY
from tasks_app.admin.task_actions.resolve_actions import answered_steps, example_result
from tasks_app.admin.task_actions.task_forms import is_dead_letter, open_step
from tasks_app.admin.task_actions.wake_actions import awaited_signals

__all__ = [
    "ACTIONS",
    "RETRY_OR_REPLAY",
    "answered_steps",
    "awaited_signals",
    "example_result",
    "is_dead_letter",
    "open_step",
]

ACTIONS: Final = (
    *resolve_actions.ACTIONS,
    *resolve_actions.CORRECTION_ACTIONS,
    *wake_actions.SIGNAL_ACTIONS,
    *replay_actions.ACTIONS,
    *wake_actions.RUN_NOW_ACTIONS,
    *cancel_actions.ACTIONS,
)
