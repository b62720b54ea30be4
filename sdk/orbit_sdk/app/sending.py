"""Sends a task or a flow of an App: directly, or through the outbox of a Django project."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from orbit_sdk.app.handles import TaskHandle
from orbit_sdk.errors import ConfigError, IdempotencyConflict, OrbitError
from orbit_sdk.models.tasks import SubmitTask

if TYPE_CHECKING:
    from orbit_sdk.app.app import App


class Outbox(NamedTuple):
    """How to write a task to an outbox, and the error raised if its key was used with different content."""

    write: Callable[[App, str | None, SubmitTask], TaskHandle[Any]]
    conflict: type[OrbitError]


_outbox: Outbox | None = None


def register_outbox(outbox: Outbox) -> None:
    """Called by the Django app, so that this package does not import it."""
    global _outbox
    _outbox = outbox


def send(app: App, key: str | None, task: SubmitTask, *, earlier_form: Callable[[], SubmitTask]) -> TaskHandle[Any]:
    """Send `task`. `earlier_form` builds what earlier releases sent for the same call, possibly under `key`."""
    submit: Callable[[SubmitTask], TaskHandle[Any]]
    conflict: type[OrbitError]
    if app.config.outbox:
        if _outbox is None:
            raise ConfigError('Config(outbox=True) needs a Django project with "orbit_sdk.contrib.django" installed')
        submit, conflict = partial(_outbox.write, app, key), _outbox.conflict
    else:
        submit, conflict = partial(app._submit, key), IdempotencyConflict
    try:
        return submit(task)
    except conflict:
        # The key is taken, so this creates nothing: it finds the existing task, or raises the conflict again.
        return submit(earlier_form())
