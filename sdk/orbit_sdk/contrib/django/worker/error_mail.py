"""Keeps Django from mailing ADMINS about each failed attempt. ADMINS get an alert if the task fails for good.

While `task_finished` is sent, a logging filter *mutes* the mail handlers. After a final failure, it mutes only Django's
default handler, so that the project's own still mail the exception, which the alert lacks. If the project has put a
mail handler on the tasks' logger itself, none is muted.
"""

import logging
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass

from django.conf import settings
from django.tasks.backends.base import BaseTaskBackend
from django.utils.log import AdminEmailHandler

from orbit_sdk.contrib.django.compat import BACKPORT, TaskResultStatus
from orbit_sdk.contrib.django.results.result import OrbitTaskResult
from orbit_sdk.contrib.django.sharing.destinations import SendsToOrbit
from orbit_sdk.states import TaskState

_LOGGERS = ("django.tasks", BACKPORT)
_muted_handlers: ContextVar[tuple[logging.Handler, ...]] = ContextVar("orbit_muted_mail_handlers", default=())


def without_error_mail(backend: BaseTaskBackend, result: OrbitTaskResult) -> AbstractContextManager[object]:
    if result.status != TaskResultStatus.FAILED or not isinstance(backend, SendsToOrbit):
        return nullcontext()
    # Django's status is FAILED after any failed attempt. Orbit's state is FAILED only if no retry follows.
    return _muted(is_final=result.metadata.get("orbit_state") == TaskState.FAILED)


def _muted(*, is_final: bool) -> AbstractContextManager[object]:
    candidates = _default_handlers() if is_final else _inherited_handlers()
    handlers = tuple(handler for handler in candidates if isinstance(handler, AdminEmailHandler))
    for handler in handlers:
        # Filters for one handler are equal, so `addFilter` adds only the first.
        handler.addFilter(_MayMail(handler))
    return _muted_handlers.set(handlers)


def _default_handlers() -> list[logging.Handler]:
    """Return the mail handler of Django's default logging, unless the project configures the logger `django`."""
    is_replaced = not settings.LOGGING_CONFIG or (
        isinstance(settings.LOGGING, dict) and "django" in settings.LOGGING.get("loggers", ())
    )
    if is_replaced:
        return []
    return [handler for handler in logging.getLogger("django").handlers if handler.name == "mail_admins"]


def _inherited_handlers() -> Iterator[logging.Handler]:
    """Yield the handlers of the loggers above the tasks' loggers."""
    for name in _LOGGERS:
        logger = logging.getLogger(name)
        while logger.parent is not None:
            logger = logger.parent
            yield from logger.handlers


@dataclass(frozen=True)
class _MayMail:
    handler: logging.Handler

    def __call__(self, record: logging.LogRecord) -> bool:
        if self.handler not in _muted_handlers.get() or record.name not in _LOGGERS:
            return True
        return any(isinstance(handler, AdminEmailHandler) for handler in logging.getLogger(record.name).handlers)
