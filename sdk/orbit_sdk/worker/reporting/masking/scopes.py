"""Keeps the arguments of a sensitive task out of its errors, its progress messages, all log records and Sentry.

A masked block puts its `Mask` in `attempt_scope`. There it is found by the code that `log_records.py` and `sentry.py`
add to those libraries, unless its `in_logging` is false. An exception is usually logged after it has left the block, so
the mask is also attached to it.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

from orbit_sdk.models import attempt_scope
from orbit_sdk.worker.reporting.masking import log_records, sentry
from orbit_sdk.worker.reporting.masking.values import Mask, mask_for


def masking(payload: object, *, when: bool) -> AbstractContextManager[None]:
    """Hide the values in `payload` during a block. Inside another such block, the outer mask is kept instead."""
    if not when:
        return nullcontext()
    outer_mask = mask_for()  # the current mask, but only if it applies to logging
    mask = Mask(payload) if outer_mask is None else outer_mask
    return _masking_block_and_its_errors(mask)


def masking_errors(payload: object, *, when: bool) -> AbstractContextManager[None]:
    """Mask only an exception that leaves the block. This is cheaper, because the payload is read only then."""
    if not when:
        return nullcontext()
    return _masking_only_errors(payload)


def also_masking(values: set[str], *, in_logging: bool) -> AbstractContextManager[None]:
    """Hide further texts, such as the decoded arguments of a pickled Celery message.

    They are added to the current mask, and stay in it until that mask's own block ends. If there is none, they get a
    new mask for this block, which applies to logging and Sentry only with `in_logging`.
    """
    attempt_values = attempt_scope.current()
    mask = attempt_values.mask
    if not isinstance(mask, Mask):
        mask = Mask(payload=None, in_logging=in_logging)
    mask.add(values)

    if in_logging:
        return _masking_block_and_its_errors(mask)
    return attempt_scope.entered(attempt_values._replace(mask=mask))


def masks_logging() -> bool:
    return mask_for() is not None


def masked(text: str) -> str:
    mask = attempt_scope.current().mask
    return text if mask is None else mask(text)


def masked_json(value: object) -> object:
    mask = attempt_scope.current().mask
    return mask.in_data(value) if isinstance(mask, Mask) else value


@contextmanager
def _masking_block_and_its_errors(mask: Mask) -> Iterator[None]:
    _hook_into_logging_and_sentry()
    values_with_mask = attempt_scope.current()._replace(mask=mask)
    try:
        with attempt_scope.entered(values_with_mask):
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
    # Each block installs the hooks, because a program can configure logging and Sentry at any time.
    log_records.install()
    sentry.install()
