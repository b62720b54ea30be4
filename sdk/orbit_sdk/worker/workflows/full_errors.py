"""The errors that `ctx.gather` raises if a queue or the application is too full to accept its children.

Each is a `BatchItemError`, and also the error that `ctx.publish` raises, so that one `except` clause handles both.
"""

from orbit_sdk import errors

_TOO_MANY_REQUESTS = 429
# Recorded steps, errors and pickles name the classes by this path, so it must not change. That module imports them.
_STORED_MODULE = "orbit_sdk.worker.handling.full_errors"


class QueueFull(errors.QueueFull, errors.BatchItemError):
    __module__ = _STORED_MODULE


class ApplicationFull(errors.ApplicationFull, errors.BatchItemError):
    __module__ = _STORED_MODULE


BY_CODE: dict[str, type[errors.ApiError]] = {"QUEUE_FULL": QueueFull, "APPLICATION_FULL": ApplicationFull}


def as_api_error(error: errors.ApiError | errors.BatchItemError) -> errors.ApiError:
    """Convert the error of a batch item. Its code must be in `BY_CODE`."""
    if isinstance(error, errors.ApiError):
        return error
    return BY_CODE[error.code](
        code=error.code,
        status=_TOO_MANY_REQUESTS,
        message=error.message,
        details=error.details,
        retry_after_ms=error.retry_after_ms,
    )
