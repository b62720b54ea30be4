"""The errors of a gather whose queue or tenant is full.

Each has two bases, so that one `except` clause works for both `ctx.publish` and `ctx.gather`.
"""

from orbit_sdk import errors

_TOO_MANY_REQUESTS = 429
# Recorded steps, errors and pickles name the classes by this path, so it must not change.
_STORED_MODULE = "orbit_sdk.worker.handling.full_errors"


class QueueFull(errors.QueueFull, errors.BatchItemError):
    __module__ = _STORED_MODULE


class ApplicationFull(errors.ApplicationFull, errors.BatchItemError):
    __module__ = _STORED_MODULE


BY_CODE: dict[str, type[errors.ApiError]] = {"QUEUE_FULL": QueueFull, "APPLICATION_FULL": ApplicationFull}


def as_api_error(error: errors.ApiError | errors.BatchItemError) -> errors.ApiError:
    if isinstance(error, errors.ApiError):
        return error
    return BY_CODE[error.code](
        code=error.code,
        status=_TOO_MANY_REQUESTS,
        message=error.message,
        details=error.details,
        retry_after_ms=error.retry_after_ms,
    )
