"""All actions on one task, in the order of their buttons."""

from typing import Final

from tasks_app.admin.task_actions import (
    cancel_actions,
    correct_step_action,
    replay_actions,
    resolve_actions,
    run_now_action,
    signal_action,
)
from tasks_app.admin.task_actions.correct_step_action import answered_steps
from tasks_app.admin.task_actions.replay_actions import RETRY_OR_REPLAY
from tasks_app.admin.task_actions.signal_action import awaited_signals
from tasks_app.admin.task_actions.step_results import example_result
from tasks_app.admin.task_actions.task_forms import is_dead_letter, open_step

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
    *correct_step_action.ACTIONS,
    *signal_action.ACTIONS,
    *replay_actions.ACTIONS,
    *run_now_action.ACTIONS,
    *cancel_actions.ACTIONS,
)
