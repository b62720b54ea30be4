"""Makes tasks wait while the project's main database is down, so that they use up no retries.

Confirming an outage opens a connection, which can block. So it happens only if an outage is *suspected*: a connection
has failed since the database last worked.
"""

import asyncio
from collections.abc import Awaitable, Callable

from orbit_sdk.client.driven import drive
from orbit_sdk.client.restarts import without_retries
from orbit_sdk.errors import OrbitError
from orbit_sdk.states import RetryMode
from orbit_sdk.tasks.options import TaskOptions
from orbit_sdk.worker.databases import outages
from orbit_sdk.worker.databases.django_connections import borrowed_blocks
from orbit_sdk.worker.databases.guard import MAIN_ALIAS, failure_behind
from orbit_sdk.worker.handling.atomic import postponed
from orbit_sdk.worker.handling.context import AttemptState, Context
from orbit_sdk.worker.workflows.work import perform

_REASON = f"the database {MAIN_ALIAS!r} is unreachable or read-only"


def run_or_wait(ctx: Context, options: TaskOptions, call: Callable[[], object]) -> object:
    _wait_before_start(ctx)
    try:
        return call()
    except Exception as error:
        wait_after_error(ctx, options, error)
        raise


async def arun_or_wait(ctx: Context, options: TaskOptions, call: Callable[[], Awaitable[object]]) -> object:
    if outages.is_suspected(MAIN_ALIAS):
        await asyncio.to_thread(_wait_before_start, ctx)
    try:
        return await call()
    except Exception as error:
        if outages.is_suspected(MAIN_ALIAS) or failure_behind(error) is not None:
            await asyncio.to_thread(wait_after_error, ctx, options, error)
        raise


def may_repeat_atomic(ctx: Context, options: TaskOptions) -> bool:
    """Whether an interrupted atomic task may run again. It must be SAFE, because a rollback undoes only its writes."""
    is_safe_by_definition = options.retry is None or options.retry.mode == RetryMode.SAFE  # `atomic` implies SAFE.
    return _has_safe_policy(ctx, if_unreadable=is_safe_by_definition)


def _wait_before_start(ctx: Context) -> None:
    if _is_in_worker() and outages.is_unusable(MAIN_ALIAS):
        raise postponed(ctx, _REASON)


def wait_after_error(ctx: Context, options: TaskOptions, error: Exception) -> None:
    """Raise Suspended if an outage caused `error` and the task may run again."""
    if _is_in_worker() and outages.is_caused_by_outage(error, MAIN_ALIAS) and _may_repeat(ctx, options):
        state = AttemptState(ctx)
        if state.has_steps:
            # The step has not really failed, so later attempts must run it again, and not get its recorded exception.
            drive(state.steps.ending.fail(error), perform)
        raise postponed(ctx, _REASON) from error


def _is_in_worker() -> bool:
    # Otherwise a test's in-memory Orbit runs the task. It may skip each wait, which would make a busy loop.
    return borrowed_blocks(MAIN_ALIAS) is None


def _may_repeat(ctx: Context, options: TaskOptions) -> bool:
    """A task may not run again if a reconcile function or an operator must decide first."""
    state = AttemptState(ctx)
    if not state.may_retry or options.reconcile is not None:
        return False
    if state.has_steps and state.steps.ending.open_step_error:  # A step with `once=True` has an unknown outcome.
        return False
    # Orbit ends a canceled or expired task that asks to wait. The error, such as a failed cleanup, would be lost.
    if ctx.cancel_reason in ("REQUESTED", "DEADLINE"):
        return False
    return _has_safe_policy(ctx, if_unreadable=False)


@without_retries()  # Orbit may share the database that is down.
def _has_safe_policy(ctx: Context, *, if_unreadable: bool) -> bool:
    # The task's options do not settle this, because the call may have replaced the retry policy.
    try:
        return AttemptState(ctx).publisher.client.get_task(ctx.task.task_id).retry.get("mode") == RetryMode.SAFE
    except OrbitError as error:
        ctx.log.warning("reading the task's retry policy failed during a database outage: %s", error)
        return if_unreadable
