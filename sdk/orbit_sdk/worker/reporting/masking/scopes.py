"""Keeps the arguments of a sensitive task out of its errors, its progress messages, all log records and Sentry.

A *mask* (`values.py`) replaces those arguments with `***`. The context managers here store one in `attempt_scope`, a
context variable, while a task runs. They also attach it to any exception that leaves their block, so that the reports
about that exception are masked wherever it is caught.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

from orbit_sdk.models import attempt_scope
from orbit_sdk.worker.reporting.masking import log_records, sentry
from orbit_sdk.worker.reporting.masking.values import Mask, mask_for


def masking(payload: object, *, when: bool) -> AbstractContextManager[None]:
    """Return a context in which `masked`, logs and Sentry hide the values in `payload`, if `when` is true.

    It includes the effect of `masking_errors`.
    """
    # If a mask already applies, it stays in use.
    return _masking_block_and_its_errors(mask_for() or Mask(payload)) if when else nullcontext()


def masking_errors(payload: object, *, when: bool) -> AbstractContextManager[None]:
    """Return a context that masks only the reports about an exception that leaves it, if `when` is true.

    Until there is such an exception, the payload's size costs nothing.
    """
    return _masking_only_errors(payload) if when else nullcontext()


def also_masking(values: set[str], *, in_logging: bool) -> AbstractContextManager[None]:
    """Return a context that also hides these values, which the payload does not show.

    If a mask already applies, the values are added to it, and stay hidden after the block. Otherwise a new mask is
    made. Without `in_logging`, only `masked` and `masked_json` use that new mask, and logs and Sentry do not.
    """
    scope = attempt_scope.current()
    mask = scope.mask if isinstance(scope.mask, Mask) else Mask(None, in_logging=in_logging)
    mask.add(values)
    return _masking_block_and_its_errors(mask) if in_logging else attempt_scope.entered(scope._replace(mask=mask))


def masks_logging() -> bool:
    """Whether log records are masked at the moment."""
    return mask_for() is not None


def masked(text: str) -> str:
    """Return the text with the running task's sensitive arguments hidden."""
    mask = attempt_scope.current().mask
    return text if mask is None else mask(text)


def masked_json(value: object) -> object:
    """Return a JSON value with the running task's sensitive arguments hidden."""
    mask = attempt_scope.current().mask
    return mask.in_data(value) if isinstance(mask, Mask) else value


@contextmanager
def _masking_block_and_its_errors(mask: Mask) -> Iterator[None]:
    """Make `mask` the current one during the block, and attach it to an exception that leaves the block."""
    _hook_into_logging_and_sentry()
    try:
        with attempt_scope.entered(attempt_scope.current()._replace(mask=mask)):
            yield
    except BaseException as error:
        mask.attach_to(error)
        raise


@contextmanager
def _masking_only_errors(payload: object) -> Iterator[None]:
    _hook_into_logging_and_sentry()
    try:
        yield
    except BaseException as error:
        Mask(payload).attach_to(error)
        raise


def _hook_into_logging_and_sentry() -> None:
    """Hook into logging and Sentry. This is repeated, because a program can configure them at any time."""
    log_records.install()
    sentry.install()
