"""Passes a task's restore token on to the tasks that follow its ending, such as its `on_settled` task.

After Orbit's database is restored from a backup, a task may already have run in the time that the backup lacks. Its
restore token says so. The same doubt then applies to the tasks that its ending causes.
"""

from contextlib import AbstractContextManager, nullcontext

from orbit_sdk.models import attempt_scope
from orbit_sdk.models.tasks import Task


def restore_token_of(task: Task) -> str | None:
    """Return the task's restore token, if its follow-up tasks may have run in the time that a backup lacks."""
    token: str | None = task.raw.get("restore_token")
    return token


def inheriting(restore_token: str | None) -> AbstractContextManager[None]:
    """Return a context in which every submission has the token.

    Orbit makes such a task UNKNOWN instead of starting it, if its retry mode says that it must not run twice.
    """
    if restore_token is None:
        return nullcontext()
    return attempt_scope.entered(attempt_scope.current()._replace(restore_token=restore_token))
