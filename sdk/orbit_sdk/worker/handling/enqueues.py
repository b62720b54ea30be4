"""Connects a workflow's attempt to the keys of the tasks that it enqueues."""

from contextlib import AbstractContextManager, nullcontext

from orbit_sdk.models import workflow_calls
from orbit_sdk.worker.handling.context import Context


def keyed_enqueues(ctx: Context, *, when: bool) -> AbstractContextManager[None]:
    """Return the context for one run of a task's function. `when` says whether the task is declared with steps."""
    if not when or ctx._steps is None:
        return nullcontext()
    workflow = workflow_calls.Workflow(
        first_task_id=ctx.task.first_task_id or ctx.task.task_id,
        origin=ctx.task.origin,
        is_in_branch=ctx._steps.is_in_branch,
        is_undoing=lambda: ctx._cancellation.check_for_caller().is_undo,
    )
    return workflow_calls.keyed(workflow)
