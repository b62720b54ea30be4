"""Gives a workflow's `enqueue()` calls idempotency keys, so that later attempts enqueue nothing twice."""

from contextlib import AbstractContextManager, nullcontext

from orbit_sdk.models import workflow_calls
from orbit_sdk.worker.handling.context import Context


def keyed_enqueues(ctx: Context, *, when: bool) -> AbstractContextManager[None]:
    """`when` says whether the task is declared with steps."""
    if not when or ctx._steps is None:
        return nullcontext()
    workflow = workflow_calls.Workflow(
        first_task_id=ctx.task.first_task_id or ctx.task.task_id,
        origin=ctx.task.origin,
        is_in_branch=ctx._steps.is_in_branch,
        is_undoing=lambda: ctx._cancellation.check_for_caller().is_undo,
    )
    return workflow_calls.keyed(workflow)
