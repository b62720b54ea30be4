"""Keeps Django from mailing ADMINS about each failed attempt. They get an alert if the task fails for good.

Django logs the attempt as an error, which its default logging mails. Other handlers still get the record, and so does
a mail handler that the project has put on the logger of tasks itself.
"""

import logging
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar

from django.utils.log import AdminEmailHandler

from orbit_sdk.contrib.django.compat import BACKPORT, DjangoBackend, TaskResult, TaskResultStatus
from orbit_sdk.contrib.django.destinations import SendsToOrbit

_LOGGERS = ("django.tasks", BACKPORT)
_is_muted = ContextVar("orbit_error_mail_is_muted", default=False)


def without_error_mail(backend: DjangoBackend, result: TaskResult) -> AbstractContextManager[None]:
    """The context in which to send a signal about `result`."""
    return _muted() if result.status == TaskResultStatus.FAILED and isinstance(backend, SendsToOrbit) else nullcontext()


@contextmanager
def _muted() -> Iterator[None]:
    for name in _LOGGERS:
        for handler in _inherited_handlers(logging.getLogger(name)):
            if isinstance(handler, AdminEmailHandler):
                handler.addFilter(_may_mail)  # A handler keeps a filter only once.
    token = _is_muted.set(True)
    try:
        yield
    finally:
        _is_muted.reset(token)


def _inherited_handlers(logger: logging.Logger) -> Iterator[logging.Handler]:
    while logger.parent is not None:
        logger = logger.parent
        yield from logger.handlers


def _may_mail(record: logging.LogRecord) -> bool:
    if not _is_muted.get() or record.name not in _LOGGERS:
        return True
    return any(isinstance(handler, AdminEmailHandler) for handler in logging.getLogger(record.name).handlers)
