"""Passes a task's restore token on to its follow-up tasks, which may likewise have run before the restore."""

from contextlib import AbstractContextManager, nullcontext

from orbit_sdk.models import attempt_scope
from orbit_sdk.models.tasks import Task


def restore_token_of(task: Task) -> str | None:
    token: str | None = task.raw.get("restore_token")
    return token


def inheriting(restore_token: str | None) -> AbstractContextManager[None]:
    """Return a context in which every submission has the token."""
    if restore_token is None:
        return nullcontext()
    return attempt_scope.entered(attempt_scope.current()._replace(restore_token=restore_token))
