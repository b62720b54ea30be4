"""The errors of the SDK. The classes below `ApiError` mirror the server's; a test compares them.

    OrbitError
    ├── ConfigError                    invalid configuration; nothing was sent
    ├── InvalidRequest                 rejected by the SDK before anything was sent
    ├── WaitTimeout                    the wait timed out; the task continues
    ├── OutcomeUnknown                 retry with the same key and content
    │   ├── ConnectionLost             no response was received
    │   └── UnverifiableResponse       the response does not match the request
    ├── BatchItemError                 the error of one batch item (returned in results, never raised)
    └── ApiError                       Orbit rejected the request; one class for each code
        ├── InvalidArgument            INVALID_ARGUMENT
        ├── PayloadTooLarge            PAYLOAD_TOO_LARGE
        ├── UnsupportedMediaType       UNSUPPORTED_MEDIA_TYPE
        ├── Unauthenticated            UNAUTHENTICATED
        ├── PermissionDenied           PERMISSION_DENIED
        ├── NotFound                   NOT_FOUND
        ├── MethodNotAllowed           METHOD_NOT_ALLOWED
        ├── Conflict
        │   ├── IdempotencyConflict    IDEMPOTENCY_CONFLICT
        │   ├── RevisionConflict       REVISION_CONFLICT
        │   ├── FailedPrecondition     FAILED_PRECONDITION
        │   └── AlreadyExists          ALREADY_EXISTS
        ├── Exhausted                  (each with `retry_after`)
        │   ├── QueueFull              QUEUE_FULL
        │   ├── ApplicationFull        APPLICATION_FULL
        │   ├── QuotaExceeded          QUOTA_EXCEEDED
        │   └── RateLimited            RATE_LIMITED
        ├── UpstreamFailed             UPSTREAM_FAILED
        ├── Unavailable                UNAVAILABLE
        └── Internal                   INTERNAL

`outcome_unknown` tells whether the request may have taken effect. Where it is true, repeat it with the same key and the
same content; never make a new key.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

Detail = Mapping[str, Any]  # {"field": "items[3].task.priority", "reason": "…", …}


class OrbitError(Exception):
    """Base of everything that the SDK raises on purpose."""

    outcome_unknown: ClassVar[bool] = False


class ConfigError(OrbitError, ValueError):
    """A setting, a handler or a value of the App facade is not valid. Raised while the program is being built."""


class InvalidRequest(OrbitError, ValueError):
    """The request breaks a rule that the SDK checks itself; nothing was sent. `field` names the place."""

    def __init__(self, field: str, reason: str) -> None:
        self.field = field
        self.reason = reason
        super().__init__(f"{field}: {reason}" if field else reason)


class WaitTimeout(OrbitError, TimeoutError):
    """The task did not end in the time given. It continues; `state` is the last one seen.

    `held_back_by` is why it has not begun, if it has not (`NO_COMPATIBLE_WORKER`, `QUEUE_PAUSED`, …).
    """

    def __init__(self, task_id: str, state: str, seconds: float, *, held_back_by: str | None = None) -> None:
        self.task_id = task_id
        self.state = state
        self.held_back_by = held_back_by
        why = f", held back by {held_back_by}" if held_back_by else ""
        super().__init__(f"task {task_id} is {state} after {seconds:g} s{why}")


class OutcomeUnknown(OrbitError):
    """Whether the request took effect is not known. Keep its identity and ask again with the same content."""

    outcome_unknown: ClassVar[bool] = True


class ConnectionLost(OutcomeUnknown):
    """No complete answer came: refused, timed out or cut. The cause is the transport's own error."""


class UnverifiableResponse(OutcomeUnknown):
    """The answer does not fit the request (shape, order, count, ownership): nothing can be concluded from it."""

    def __init__(self, reason: str, *, status: int | None = None, request_id: str | None = None) -> None:
        self.reason = reason
        self.status = status
        self.request_id = request_id
        place = f" (status {status})" if status is not None else ""
        super().__init__(f"the answer cannot be verified{place}: {reason}")


ERROR_CLASSES: dict[str, type[ApiError]] = {}  # by code


class _Refusal(OrbitError):
    """An error object of the API."""

    def __init__(
        self, code: str, message: str, *, details: Sequence[Detail] = (), retry_after_ms: int | None = None
    ) -> None:
        self.code = code
        self.message = message
        self.details = tuple(details)
        self.retry_after_ms = retry_after_ms
        super().__init__(f"{code}: {message}")

    @property
    def retry_after(self) -> float | None:
        """Seconds to wait before the next attempt, if Orbit said so."""
        return None if self.retry_after_ms is None else self.retry_after_ms / 1000


class BatchItemError(_Refusal):
    """Why one item of a batch was not accepted. Not an `ApiError`: the request as a whole was answered."""


class ApiError(_Refusal):
    """Orbit refused the request. `code` is for programs, `message` for people, `details` name fields and rules.

    `docs` is the anchor of the code in the server's table of errors.
    """

    code_of_class: ClassVar[str | None] = None

    def __init_subclass__(cls, code: str = "") -> None:
        if code:
            cls.code_of_class = code
            ERROR_CLASSES[code] = cls

    def __init__(
        self,
        *,
        code: str,
        status: int,
        message: str,
        details: Sequence[Detail] = (),
        retry_after_ms: int | None = None,
        request_id: str | None = None,
    ) -> None:
        super().__init__(code, message, details=details, retry_after_ms=retry_after_ms)
        self.status = status
        self.request_id = request_id
        trace = f"request {request_id}, " if request_id else ""
        self.args = (f"{code} ({status}): {message} [{trace}{self.docs}]",)

    @property
    def docs(self) -> str:
        return f"/docs/errors/#{self.code}"

    def detail(self, name: str) -> Any:
        """The first value of `name` in `details`, or None."""
        return next((detail[name] for detail in self.details if name in detail), None)


class InvalidArgument(ApiError, code="INVALID_ARGUMENT"): ...


class PayloadTooLarge(ApiError, code="PAYLOAD_TOO_LARGE"): ...


class UnsupportedMediaType(ApiError, code="UNSUPPORTED_MEDIA_TYPE"): ...


class Unauthenticated(ApiError, code="UNAUTHENTICATED"): ...


class PermissionDenied(ApiError, code="PERMISSION_DENIED"): ...


class NotFound(ApiError, code="NOT_FOUND"): ...


class MethodNotAllowed(ApiError, code="METHOD_NOT_ALLOWED"): ...


class Conflict(ApiError):
    """The object or the key is in a state that does not allow this."""


class IdempotencyConflict(Conflict, code="IDEMPOTENCY_CONFLICT"):
    """The key was used with other content. A new key is not the cure: find out which content is right."""


class RevisionConflict(Conflict, code="REVISION_CONFLICT"): ...


class FailedPrecondition(Conflict, code="FAILED_PRECONDITION"): ...


class AlreadyExists(Conflict, code="ALREADY_EXISTS"): ...


class Exhausted(ApiError):
    """A limit is reached. Wait `retry_after` seconds or make room, then repeat with the same key."""


class QueueFull(Exhausted, code="QUEUE_FULL"): ...


class ApplicationFull(Exhausted, code="APPLICATION_FULL"): ...


class QuotaExceeded(Exhausted, code="QUOTA_EXCEEDED"): ...


class RateLimited(Exhausted, code="RATE_LIMITED"): ...


class UpstreamFailed(ApiError, code="UPSTREAM_FAILED"): ...


class Unavailable(ApiError, code="UNAVAILABLE"):
    """Orbit could not learn the outcome, or is going down. The request may have taken effect."""

    outcome_unknown: ClassVar[bool] = True


class Internal(ApiError, code="INTERNAL"):
    """Orbit failed in a way that it did not foresee. The request may have taken effect."""

    outcome_unknown: ClassVar[bool] = True


def api_error(*, code: str, status: int, message: str, **more: Any) -> ApiError:
    """The error of `code`: its own class, or `ApiError` for a code that this SDK does not know."""
    return ERROR_CLASSES.get(code, ApiError)(code=code, status=status, message=message, **more)
