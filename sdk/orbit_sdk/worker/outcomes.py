"""Defines the exceptions that end a handler, and converts each outcome to a report."""

import traceback
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any, Literal, SupportsFloat, cast

lazy import msgspec

from orbit_sdk.contract import limits
from orbit_sdk.encoding.jsoncodec import InvalidJson, Numbers, decode, encode_text, invalid_value_path
from orbit_sdk.encoding.names import checked_name
from orbit_sdk.encoding.safe_text import printable, text_of
from orbit_sdk.encoding.text_forms import delay_ms, seconds_of
from orbit_sdk.errors import ConfigError, WaitTimeout
from orbit_sdk.models import attempt_scope
from orbit_sdk.picklable import PicklableException
lazy from orbit_sdk.contract import worker_frames as frames
lazy from orbit_sdk.worker.reporting.masking.scopes import masked, masked_json

STEP_CHANGED = "STEP_CHANGED"  # the code of a workflow that does not repeat what an earlier attempt has recorded
_RETRY_REQUESTED = "the handler requested a retry"
# How deeply a result and the details of an error are nested in a `finish` message. These levels count toward the limit
# on the depth of JSON.
_RESULT_LEVEL = 4
_DETAILS_LEVEL = 5
_TRACEBACK_BYTES_MAX = 16 * 1024
_PACKAGE = __file__.rpartition("outcomes")[0]  # Tracebacks leave out leading frames from here.


class HandlerExit(PicklableException, Exception):
    """Base class for exceptions that a handler raises to set its outcome."""


class Retry(HandlerExit):
    """Retry the task if its policy allows. `after` (seconds or a timedelta) overrides the policy's backoff."""

    def __init__(self, message: object = "", *, after: float | timedelta | None = None, code: str = "RETRY") -> None:
        if not isinstance(after, SupportsFloat | timedelta | None):  # such as the text of a Retry-After header
            raise TypeError(f"Retry: after must be a number of seconds or a timedelta, not {type(after).__name__}")
        seconds = None if after is None else seconds_of(after)
        if seconds is not None and not 0 <= seconds * 1000 <= limits.HORIZON_MS_MAX:
            raise ConfigError(f"Retry: after must be 0 to {limits.HORIZON_MS_MAX // 1000} seconds")
        self.after_ms = None if seconds is None else round(seconds * 1000)
        self.code = checked_code(code)
        self.message = _given_text(message) or _RETRY_REQUESTED
        super().__init__(self.message)


class Fail(HandlerExit):
    """Fail the task without a retry, unless `retryable` is set. `details` is any JSON value up to 64 KiB."""

    def __init__(self, code: str, message: object = "", *, details: Any = None, retryable: bool = False) -> None:
        self.code = checked_code(code)
        self.message = _given_text(message)
        self.details = details
        self.retryable = retryable
        super().__init__(f"{code}: {self.message}" if self.message else code)


class DuplicateStep(Fail):
    """Two steps in one attempt used the same name."""

    def __init__(self, name: str, rule: str = "") -> None:
        problem = f"this attempt already has a step named {name!r}"
        super().__init__("DUPLICATE_STEP", f"{problem}: {rule}" if rule else problem)


class Unknown(PicklableException):
    """Report that the work may or may not have happened, for example after a provider timeout.

    The task waits for its reconcile function or an operator. This is not an Exception subclass, so `except Exception`
    does not catch it.
    """

    def __init__(self, message: object = "", *, code: str = "UNKNOWN", step: str | None = None) -> None:
        self.code = checked_code(code)
        self.message = _given_text(message) or "the handler reported an unknown outcome"
        self.step = step
        super().__init__(self.message)


class ChildFailed(PicklableException, Exception):
    """At least one child of `ctx.gather` did not succeed. `outcomes` lists every child's outcome, in order."""

    def __init__(self, outcomes: Sequence[Any]) -> None:
        self.outcomes = tuple(outcomes)
        failed = [outcome for outcome in self.outcomes if not outcome.succeeded]
        first = failed[0]
        reason = f": {first.error['code']}: {first.error['message']}" if first.error else ""
        # With `return_exceptions=True`, there is only this child's outcome, however many children were gathered.
        count = f"{len(failed)} of {len(self.outcomes)} children did not succeed; " if len(self.outcomes) > 1 else ""
        super().__init__(f"{count}child task {first.task_id} is {first.state}{reason}")


class Suspended(BaseException):
    """Ends the attempt while the task waits. The handler restarts when the wait is over.

    Raised by `ctx.sleep`, `ctx.wait_for` and `ctx.gather`. Do not catch it. It is not an Exception subclass.
    """

    request: int | None = None  # its number among the waits of a workflow's attempt

    def __init__(self, wait: Mapping[str, Any], *, retry_of: Fail | None = None, is_postponed: bool = False) -> None:
        self.wait = wait
        self.retry_of = retry_of  # The failure that is retried after this wait, if any.
        # The worker, not the task, asks for the wait, as for a Celery rate limit. `--burst` waits for such a task.
        self.is_postponed = is_postponed
        super().__init__(f"waits for {dict(wait)}")


class Snooze(PicklableException, Suspended):
    """Run the task again later, without using a retry. Raise it only if the attempt, or its step, has had no effect.

    `after` is seconds, a timedelta, an aware datetime, or the text of a Retry-After header. `hold` also keeps the other
    tasks of the queue or the fairness key from starting until then, for at most a day.

    This is not an Exception subclass, so `except Exception` does not catch it.
    """

    def __init__(
        self, after: float | timedelta | datetime | str, *, hold: Literal["queue", "fairness_key"] | None = None
    ) -> None:
        if hold not in (None, "queue", "fairness_key"):
            raise ConfigError(f'Snooze: hold must be "queue", "fairness_key" or None, not {hold!r}')
        super().__init__({})
        self.after_ms = delay_ms(after, "Snooze: after")
        self.hold = hold
        self.args = (f"the task asked to run again in {self.after_ms / 1000:g} s",)


def leaves_of(error: BaseException) -> list[BaseException]:
    if not isinstance(error, BaseExceptionGroup):
        return [error]
    return [leaf for member in error.exceptions for leaf in leaves_of(member)]


def prevailing_snooze(raised: Sequence[BaseException]) -> Snooze | None:
    """Choose among the snoozes of concurrent coroutines: the widest hold, then the longest delay."""

    def rank(snooze: Snooze) -> tuple[bool, bool, int]:
        return snooze.hold == "queue", snooze.hold is not None, snooze.after_ms

    snoozes = (error for error in raised if isinstance(error, Snooze))
    return max(snoozes, key=rank, default=None)


class Died(BaseException):
    """Simulates a worker crash in a test. It is not a SystemExit, which cannot be caught from an event loop."""


class Cancelled(PicklableException):
    """The attempt stopped on request. Raised by `ctx.raise_if_cancelled()`, and by new work of a canceled workflow.

    This is not an Exception subclass, so `except Exception` does not take it for a failure.
    """

    def __init__(self, reason: str = "") -> None:
        self.reason = reason
        super().__init__(reason)


def _given_text(message: object) -> str:
    return "" if message is None else text_of(message)


def checked_code(code: str) -> str:
    return checked_name(code, "an error code", length_max=limits.ERROR_CODE_LENGTH_MAX)


@dataclass(frozen=True, slots=True)
class Report:
    """An attempt's outcome. `result`, `details` and `wait` are JSON text."""

    outcome: str
    result: str | None = None
    code: str | None = None
    message: str = ""
    details: str | None = None
    retryable: bool = True
    retry_after_ms: int | None = None
    wait: str | None = None
    retry_requested: bool = False  # The handler raised Retry, or an exception that its `retry_on` lists.
    is_postponed: bool = False
    snooze_ms: int | None = None
    hold: str | None = None
    has_undone: bool = False  # The canceled task has undone its work.

    def item(self, attempt_id: str, fencing_token: str) -> frames.FinishItem:
        """Return the report as an item of a `finish` message."""
        ids = attempt_id, fencing_token
        if self.outcome == "SUCCEEDED":
            return frames.Succeeded(*ids, frames.raw(self.result))
        error = self.error_report
        if self.outcome == "CANCELED":
            return frames.Canceled(*ids, error, self.has_undone)
        if self.outcome == "WAITING":
            wait = None if self.wait is None else msgspec.json.decode(self.wait, type=frames.Wait)
            snooze = None if self.snooze_ms is None else frames.Snooze(self.snooze_ms, cast("Any", self.hold))
            return frames.Waiting(*ids, wait, error, self.is_postponed, snooze)
        assert error is not None  # noqa: S101 (the other outcomes have a code)
        if self.outcome == "FAILED":
            return frames.Failed(*ids, error, self.retryable, self.retry_requested, self.retry_after_ms)
        return frames.Unknown(*ids, error) if self.outcome == "UNKNOWN" else frames.Lost(*ids, error)

    @property
    def error_report(self) -> frames.ErrorReport | None:
        return None if self.code is None else frames.ErrorReport(self.code, self.message, frames.raw(self.details))


_SUCCEEDED_WITHOUT_RESULT = Report("SUCCEEDED")


def report_of_result(result: Any) -> Report:
    """Return SUCCEEDED, or FAILED if the result cannot be sent. That is final, because the work is done."""
    if result is None:
        return _SUCCEEDED_WITHOUT_RESULT
    try:
        text = encode_text(result, level=_RESULT_LEVEL)
    except InvalidJson as error:
        place = invalid_value_path(result)
        prefix = f"{place}: " if place else ""
        message = f"the result cannot be sent: {prefix}{error}"
        return failure("INVALID_RESULT", message, retryable=False)
    except Exception as error:  # raised by the result's own methods, such as `items`
        message = f"the result cannot be sent: {type(error).__name__}: {text_of(error)}"
        return failure("INVALID_RESULT", message, retryable=False)
    size = len(text) if text.isascii() else len(text.encode())
    if size > limits.RESULT_BYTES_MAX:
        message = f"the result has {size} bytes; at most {limits.RESULT_BYTES_MAX} are allowed"
        return failure("RESULT_TOO_LARGE", message, retryable=False)
    return Report("SUCCEEDED", result=text)


def report_of_exception(error: BaseException, *, asked_to_stop: bool, with_traceback: bool) -> Report:
    """Return the report for an exception that ended a handler. This never raises, however broken the exception is."""
    try:
        return _report_of_exception(error, asked_to_stop=asked_to_stop, with_traceback=with_traceback)
    except BaseException as fault:  # such as a subclass of Fail that did not call `super().__init__`
        kind = type(error)
        code = _clean_code(kind.__name__)
        message = f"{text_of(error)} (the error cannot be reported in full: {text_of(fault)})"
        if issubclass(kind, Unknown):
            return Report("UNKNOWN", code=code, message=clean_message(message))
        return failure(code, message, retryable=not issubclass(kind, Fail))


def _report_of_exception(error: BaseException, *, asked_to_stop: bool, with_traceback: bool) -> Report:
    if isinstance(error, Cancelled):
        if asked_to_stop:
            return Report("CANCELED")
        message = "the handler raised Cancelled, but no cancellation was requested"
        return failure("NOT_CANCELED", message, retryable=False)
    if isinstance(error, Snooze):
        return Report("WAITING", snooze_ms=error.after_ms, hold=error.hold)
    if isinstance(error, Suspended):
        return _report_of_wait(error)
    if isinstance(error, Unknown):
        return _report_of_unknown(error, with_traceback=with_traceback)
    if isinstance(error, Retry):
        code, message = _clean_code(error.code), clean_message(_retry_message(error))
        after_ms = None if error.after_ms is None else int(error.after_ms)
        return Report("FAILED", code=code, message=message, retry_after_ms=after_ms, retry_requested=True)
    if isinstance(error, Fail):
        return failure(error.code, error.message, details=error.details, retryable=error.retryable)
    code = type(error).__name__
    details = {"traceback": truncated_traceback(error)} if with_traceback else None
    # A retry would read the recorded outcomes or timeout, and fail in the same way.
    would_recur = isinstance(error, ChildFailed | WaitTimeout)
    return failure(code, text_of(error), details=details, retryable=not would_recur)


def _report_of_unknown(error: Unknown, *, with_traceback: bool) -> Report:
    cause = error.__cause__
    details: dict[str, Any] = {} if error.step is None else {"step": error.step}
    if isinstance(cause, Fail):
        details_of_cause = _details(cause.details)
        if details_of_cause is not None:
            details["details"] = decode(details_of_cause, numbers=Numbers.LITERAL)
    if with_traceback and cause is not None:
        details["traceback"] = truncated_traceback(cause)
    code, message = _clean_code(error.code), clean_message(error.message)
    return Report("UNKNOWN", code=code, message=message, details=_details(details or None))


def _report_of_wait(suspended: Suspended) -> Report:
    wait, cause = encode_text(suspended.wait), suspended.retry_of
    if cause is None:
        return Report("WAITING", wait=wait, is_postponed=suspended.is_postponed)
    failed = failure(cause.code, cause.message, details=cause.details, retryable=True)
    return replace(failed, outcome="WAITING", wait=wait)


def _retry_message(retry: Retry) -> str:
    """Return the message of a `Retry`. The default one also names the exception that caused it."""
    cause = retry.__cause__ if retry.__suppress_context__ else retry.__context__
    if cause is None or retry.message != _RETRY_REQUESTED:
        return retry.message
    return f"{retry.message} after {type(cause).__name__}: {text_of(cause)}"


def failure(code: str, message: str, *, retryable: bool, details: Any = None) -> Report:
    code, message = _clean_code(code), clean_message(message)
    return Report("FAILED", code=code, message=message, details=_details(details), retryable=bool(retryable))


def lost(code: str, message: str) -> Report:
    """Return the report of an attempt that ended without an outcome. Orbit treats it as an expired lease.

    Its process died or was stopped, or its handler ended after the lease was lost.
    """
    return Report("LOST", code=code, message=clean_message(message))


def _clean_code(code: object) -> str:
    """Return `code` as a valid error code. It is a plain str, because the report may have to be pickled."""
    characters = code if isinstance(code, str) else text_of(code)  # the value of an enum member, not its name
    text = "".join(character if character.isprintable() else "?" for character in characters)
    return text[: limits.ERROR_CODE_LENGTH_MAX].strip(" ") or "ERROR"


def _details(details: Any) -> str | None:
    """Encode an error's details as JSON. If they cannot be sent, return a note that says why."""
    if details is None:
        return None
    try:
        text = _masked_details(encode_text(details, level=_DETAILS_LEVEL))
    except InvalidJson as error:
        return encode_text({"left_out": masked(f"the details {error}")})
    except Exception as error:  # raised by the value's own methods
        return encode_text({"left_out": clean_message(f"the details cannot be read: {text_of(error)}")})
    size = len(text.encode())
    if size > limits.ERROR_DETAILS_BYTES_MAX:
        return encode_text({"left_out": f"the details have {size} bytes"})
    return text


def _masked_details(text: str) -> str:
    if attempt_scope.current().mask is None:
        return text
    details = decode(text, numbers=Numbers.LITERAL)
    hidden = masked_json(details)
    # Programs look up these two members, so they are kept unmasked.
    if isinstance(hidden, dict):
        hidden |= {name: details[name] for name in ("exception_class", "step") if name in details}
    return encode_text(hidden)


def clean_message(message: object) -> str:
    text = printable(masked(message if isinstance(message, str) else text_of(message)))
    if len(text) <= limits.ERROR_MESSAGE_LENGTH_MAX:
        return text
    return text[: limits.ERROR_MESSAGE_LENGTH_MAX - 1] + "…"


def truncated_traceback(error: BaseException) -> str:
    frames = error.__traceback__
    while frames is not None and frames.tb_next is not None and frames.tb_frame.f_code.co_filename.startswith(_PACKAGE):
        frames = frames.tb_next
    lines = traceback.format_exception(type(error), error, frames)
    text = printable(masked("".join(lines)))
    end = text.encode()[-_TRACEBACK_BYTES_MAX:].decode("utf-8", "ignore")
    return text if end == text else f"[…]\n{end}"
