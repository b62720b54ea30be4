"""Passes a task's restore token on to its follow-up tasks.

The token says that a task may already have run in the time that a restored backup lacks. The same doubt applies to the
tasks that its ending causes.
"""

from contextlib import AbstractContextManager, nullcontext

from orbit_sdk.models import attempt_scope
from orbit_sdk.models.tasks import Task


def restore_token_of(task: Task) -> str | None:
    token: str | None = task.raw.get("restore_token")
    return token


def inheriting(restore_token: str | None) -> AbstractContextManager[None]:
    """Return a context in which every submission has the token.

    Orbit makes such a task UNKNOWN instead of starting it, if its retry mode says that it must not run twice.
    """
    if restore_token is None:
        return nullcontext()
    return attempt_scope.entered(attempt_scope.current()._replace(restore_token=restore_token))
