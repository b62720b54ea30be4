"""Keeps the values that apply to all the code that an attempt runs, including what it hands to other threads.

*Atomic work* is an atomic task or step. A *recovery* follows the restore of a backup. A task may then repeat its
submissions, so they carry its fencing token as their restore token.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import Context
from typing import Any

from orbit_sdk.models.scope_values import EMPTY, current_scope
from orbit_sdk.models.scope_values import Scope as Scope
lazy from orbit_sdk.models import handovers

# A task that is accepted this long after a recovery gets no restore token. Otherwise one that always enqueues its own
# successor would pass it on for ever.
RESTORE_DOUBT_SECONDS = 7 * 86_400
# A recovery raises fencing tokens from small counters to its own time in microseconds, which has this many digits.
_RAISED_TOKEN_DIGITS = 16


def current() -> Scope:
    return current_scope.get()


def of(context: Context) -> Scope:
    return context.get(current_scope, EMPTY)


def update(**values: Any) -> None:
    """Change the scope until the end of the enclosing `entered` block."""
    current_scope.set(current()._replace(**values))


def begin(fencing_token: str, origin: str | None) -> None:
    """Give a new attempt an empty scope, with a restore token if the attempt follows a recovery.

    The reset is needed because its context may be a copy of another attempt's. `origin` identifies the task across
    restores, as `<digest>:<time of acceptance in seconds>`.
    """
    current_scope.set(EMPTY)
    follows_recovery = len(fencing_token) == _RAISED_TOKEN_DIGITS
    if not follows_recovery or origin is None:
        return
    accepted_at = int(origin.partition(":")[2])
    recovered_at = int(fencing_token) // 1_000_000
    if accepted_at <= recovered_at + RESTORE_DOUBT_SECONDS:
        handovers.follow_into_executors()
        current_scope.set(Scope(restore_token=fencing_token))


@contextmanager
def entered(scope: Scope) -> Iterator[None]:
    handovers.follow_into_executors()
    if scope.write_guard is not None or scope.tenancy is not None or scope.workflow_caller is not None:
        handovers.follow_everywhere()
    previous = current_scope.set(scope)
    try:
        yield
    finally:
        current_scope.reset(previous)
