"""The SDK's exceptions. The subclasses of `ApiError` correspond to the server's error codes.

If `outcome_unknown` is true, the request may have taken effect. Retry it with the same idempotency key and content,
never with a new key.
"""

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

from orbit_sdk.picklable import PicklableException

Detail = Mapping[str, Any]  # {"field": "items[3].task.priority", "reason": "…", …}


class OrbitError(PicklableException, Exception):
    """Base class for the SDK's errors."""

    outcome_unknown: ClassVar[bool] = False


class ConfigError(OrbitError, ValueError):
    """A setting, handler or App option is invalid. Raised during setup."""


class InvalidRequest(OrbitError, ValueError):
    """The request failed the SDK's validation and was not sent. `field` names the invalid field."""

    def __init__(self, field: str, reason: str) -> None:
        self.field = field
        self.reason = reason
        super().__init__(f"{field}: {reason}" if field else reason)


class WaitTimeout(OrbitError, TimeoutError):
    """The wait timed out. The task is not affected; `state` is its last known state.

    If the task has not started, `held_back_by` gives the reason (`NO_COMPATIBLE_WORKER`, `QUEUE_PAUSED`, …).
    `waits_for` describes that reason in words.
    """

    def __init__(
        self, task_id: str, state: str, seconds: float, *, held_back_by: str | None = None, waits_for: str | None = None
    ) -> None:
        self.task_id = task_id
        self.state = state
        self.held_back_by = held_back_by
        self.waits_for = waits_for
        reason = ""
        if held_back_by:
            reason = f", waiting for {waits_for} ({held_back_by})" if waits_for else f" (waiting on: {held_back_by})"
        super().__init__(f"task {task_id} is still {state} after {round(seconds, 2):.10g} s{reason}")


def whole_wait_timeout(last: WaitTimeout, seconds: float) -> WaitTimeout:
    """Return the error for a wait of `seconds` in all, from the error of the last of its shorter waits."""
    return WaitTimeout(last.task_id, last.state, seconds, held_back_by=last.held_back_by, waits_for=last.waits_for)


class OutcomeUnknown(OrbitError):
    """The request may or may not have taken effect. Retry it with the same key and content."""

    outcome_unknown: ClassVar[bool] = True


class ConnectionLost(OutcomeUnknown):
    """The connection was refused, timed out or closed before a full response. The cause is the transport error."""


class UnverifiableResponse(OutcomeUnknown):
    """The response does not match the request (format, order, count or owner), so the outcome is unknown."""

    def __init__(self, reason: str, *, status: int | None = None, request_id: str | None = None) -> None:
        self.reason = reason
        self.status = status
        self.request_id = request_id
        place = f" (status {status})" if status is not None else ""
        super().__init__(f"the response cannot be verified{place}: {reason}")


ERROR_CLASSES: dict[str, type[ApiError]] = {}  # by code; `ApiError.__init_subclass__` fills it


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
    """The reason one batch item was not accepted. It is not an `ApiError`, because the request itself succeeded."""


class ApiError(_Refusal):
    """Orbit rejected the request.

    `code` is machine-readable, `message` is human-readable, and `details` names the fields and rules involved. `docs`
    is the path of the code's entry in the server's error reference.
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
        server_url: str = "",
    ) -> None:
        super().__init__(code, message, details=details, retry_after_ms=retry_after_ms)
        self.status = status
        self.request_id = request_id
        trace = f"request {request_id}, " if request_id else ""
        self.args = (f"{code} ({status}): {message} [{trace}{server_url}{self.docs}]",)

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
    """The current state of the object or idempotency key does not allow this request."""


class IdempotencyConflict(Conflict, code="IDEMPOTENCY_CONFLICT"):
    """The key was already used with different content. Check which content is correct before using a new key."""


class RevisionConflict(Conflict, code="REVISION_CONFLICT"): ...


class FailedPrecondition(Conflict, code="FAILED_PRECONDITION"): ...


class AlreadyExists(Conflict, code="ALREADY_EXISTS"): ...


class Exhausted(ApiError):
    """A limit was reached. Wait `retry_after` seconds or free capacity, then retry with the same key."""


class QueueFull(Exhausted, code="QUEUE_FULL"): ...


class ApplicationFull(Exhausted, code="APPLICATION_FULL"): ...


class QuotaExceeded(Exhausted, code="QUOTA_EXCEEDED"): ...


class RateLimited(Exhausted, code="RATE_LIMITED"): ...


class UpstreamFailed(ApiError, code="UPSTREAM_FAILED"): ...


class Unavailable(ApiError, code="UNAVAILABLE"):
    """Orbit could not determine the outcome, or is shutting down. The request may have taken effect."""

    outcome_unknown: ClassVar[bool] = True


class Internal(ApiError, code="INTERNAL"):
    """An unexpected server error occurred. The request may have taken effect."""

    outcome_unknown: ClassVar[bool] = True


def api_error(*, code: str, status: int, message: str, **more: Any) -> ApiError:
    return ERROR_CLASSES.get(code, ApiError)(code=code, status=status, message=message, **more)
