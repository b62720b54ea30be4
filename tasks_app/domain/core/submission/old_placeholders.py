"""Converts what relays before 2.0 submit for a call that was canceled unsent. No other module knows its form.

Such a *placeholder* is the call with a special delay and deadline. Its idempotency record has the digest of that form.
"""

from dataclasses import replace
from typing import Final

from msgspec import structs

from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.cancels.standing_cancels import Criteria, StandingCancel
from tasks_app.domain.core.submission.values import Submission
from tasks_app.rules.submission_request import SubmitRequest

_DELAY_MS: Final = 86_400_000
_EXPIRES_IN_MS: Final = _DELAY_MS + 1


def converted(submission: Submission) -> Submission:
    """Returns a placeholder as a tombstone, and any other submission unchanged."""
    if (submission.request.delay_ms, submission.request.expires_in_ms) != (_DELAY_MS, _EXPIRES_IN_MS):
        return submission
    request = structs.replace(submission.request, delay_ms=None, expires_in_ms=None)
    return replace(
        submission, request=request, canceled_by=StandingCancel(0, Criteria(), submission.actor or SYSTEM, None)
    )


def placeholder_of(call: SubmitRequest) -> SubmitRequest:
    return structs.replace(call, available_at=None, debounce=None, delay_ms=_DELAY_MS, expires_in_ms=_EXPIRES_IN_MS)
