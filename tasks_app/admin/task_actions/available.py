"""All actions on one task, in the order of their buttons, and what the task pages need to know about them."""

from typing import Final

from tasks_app.admin.task_actions import cancel_actions, replay_actions, resolve_actions, run_now_action
from tasks_app.admin.task_actions.replay_actions import RETRY_OR_REPLAY
from tasks_app.admin.task_actions.resolve_actions import answered_steps, awaited_signals, example_result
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

ACTIONS: Final = (*resolve_actions.ACTIONS, *replay_actions.ACTIONS, *run_now_action.ACTIONS, *cancel_actions.ACTIONS)
