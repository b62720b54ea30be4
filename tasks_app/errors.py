"""The errors of the domain, each with a stable code."""

from collections.abc import Sequence
from typing import Any, ClassVar, Protocol, Self, TypeVar

from tasks_app.limits import RETRY_AFTER_MS

T = TypeVar("T", covariant=True)

Detail = dict[str, Any]  # {"field": "items[3].task.priority", "reason": "…", …}


class OrbitError(Exception):
    """`parts` are the errors that `combined` has joined into this one."""

    code: ClassVar[str] = "INTERNAL"
    default_message: ClassVar[str] = "an internal error occurred in Orbit"
    default_retry_after_ms: ClassVar[int | None] = None

    def __init__(
        self, message: str | None = None, *, details: Sequence[Detail] = (), retry_after_ms: int | None = None
    ) -> None:
        self.message = message or self.default_message
        self.details: list[Detail] = list(details)
        self.retry_after_ms = self.default_retry_after_ms if retry_after_ms is None else retry_after_ms
        self.parts: Sequence[OrbitError] = ()
        super().__init__(self.message)

    @classmethod
    def combined(cls, errors: Sequence[Self]) -> Self:
        details = [detail for error in errors for detail in error.details]
        whole = cls(". Also, ".join(error.message for error in errors), details=details)
        whole.parts = errors
        return whole

    @classmethod
    def about(cls, field: str, reason: str, message: str | None = None, **variables: Any) -> Self:
        return cls(message, details=[{"field": field, "reason": reason, **variables}])

    def as_json(self) -> dict[str, Any]:
        body: dict[str, Any] = {"code": self.code, "message": self.message}
        if self.retry_after_ms is not None:
            body["retry_after_ms"] = self.retry_after_ms
        if self.details:
            body["details"] = self.details
        return body


class InvalidArgument(OrbitError):
    code = "INVALID_ARGUMENT"
    default_message = "the request is not valid"

    @classmethod
    def field(cls, field: str, reason: str, **variables: Any) -> Self:
        return cls.about(field, reason, f"{field}: {reason}" if field else reason, **variables)


def require_range(field: str, value: int | None, lowest: int, highest: int) -> None:
    if value is not None and not lowest <= value <= highest:
        raise InvalidArgument.field(field, f"must be {lowest} to {highest}", minimum=lowest, maximum=highest)


def require_length(field: str, text: str | None, lowest: int, highest: int) -> None:
    if text is not None and not lowest <= len(text) <= highest:
        reason = f"must be {lowest} to {highest} characters"
        raise InvalidArgument.field(field, reason, minimum=lowest, maximum=highest)


class PayloadTooLarge(OrbitError):
    code = "PAYLOAD_TOO_LARGE"
    default_message = "the request exceeds the size limit"


class UnsupportedMediaType(OrbitError):
    code = "UNSUPPORTED_MEDIA_TYPE"
    default_message = "the body must be application/json, without a content encoding"


class Unauthenticated(OrbitError):
    code = "UNAUTHENTICATED"
    default_message = "a valid bearer token is required"


class PermissionDenied(OrbitError):
    code = "PERMISSION_DENIED"
    default_message = "the credential does not allow this"


class NotFound(OrbitError):
    code = "NOT_FOUND"
    default_message = "no such object"


class _Rows(Protocol[T]):  # a QuerySet: this module must not import Django
    def first(self) -> T | None: ...


def first_or_not_found[T](rows: _Rows[T], message: str, *, field: str | None = None) -> T:
    row = rows.first()
    if row is None:
        raise NotFound(message, details=[] if field is None else [{"field": field, "reason": message}])
    return row


class MethodNotAllowed(OrbitError):
    code = "METHOD_NOT_ALLOWED"
    default_message = "the path does not support this method"


class IdempotencyConflict(OrbitError):
    code = "IDEMPOTENCY_CONFLICT"
    default_message = "the idempotency key was already used with different content"


class RevisionConflict(OrbitError):
    code = "REVISION_CONFLICT"
    default_message = "the object has changed since the given revision"


class FailedPrecondition(OrbitError):
    code = "FAILED_PRECONDITION"
    default_message = "the object is not in a state that allows this"


def limit_reached(limit: str, message: str, *, maximum: int, current: int) -> FailedPrecondition:
    """The error for a limit on stored objects. Unlike an `Exhausted` error, it does not go away by waiting."""
    return FailedPrecondition.about(limit, "is reached", message, maximum=maximum, current=current)


class AlreadyExists(OrbitError):
    code = "ALREADY_EXISTS"
    default_message = "the object already exists"


class Exhausted(OrbitError):
    """The base class of refusals at a limit that frees up over time, so that the caller can retry later."""

    default_retry_after_ms = RETRY_AFTER_MS


class QueueFull(Exhausted):
    code = "QUEUE_FULL"
    default_message = "queue unfinished task limit reached; retry later using the original identity"


class ApplicationFull(Exhausted):
    code = "APPLICATION_FULL"
    default_message = "application unfinished task limit reached; retry later using the original identity"


class QuotaExceeded(Exhausted):
    code = "QUOTA_EXCEEDED"
    default_message = "the quota for the current period is exhausted"


class RateLimited(Exhausted):
    code = "RATE_LIMITED"
    default_message = "too many failed requests from this address"


class UpstreamFailed(OrbitError):
    code = "UPSTREAM_FAILED"
    default_message = "the call to the upstream failed or was rejected"


class Unavailable(OrbitError):
    code = "UNAVAILABLE"
    default_message = "the outcome is unknown; repeat the same request with the same key"
    default_retry_after_ms = RETRY_AFTER_MS


class Internal(OrbitError):
    code = "INTERNAL"
