"""Accepts a batch of submits, with one verdict for each item, as if each had been sent by itself.

The items share transactions. If one fails, the remaining items are retried one by one to find the item that caused it.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Final, Self

from tasks_app.databases.transactions import is_database_unavailable, seconds_left, transaction_deadline
from tasks_app.domain.core.attempts.fallbacks import log_fallback
from tasks_app.domain.core.submission.submission import Outcome, Receipt, Submission, accept_some
from tasks_app.domain.sequences.sequence_places import remaining_items
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import OrbitError, Unauthenticated, Unavailable
from tasks_app.observability import telemetry

STOPPED_CODE: Final = "BATCH_STOPPED"
STOPPED_MESSAGE: Final = "not tried in this request; send the item again with the same key and content"


class Verdict(Enum):
    ACCEPTED = "ACCEPTED"
    REJECTED = "REJECTED"  # nothing was added; the batch continues
    UNKNOWN = "UNKNOWN"  # the task may or may not exist; ends the batch
    NOT_ATTEMPTED = "NOT_ATTEMPTED"  # the batch had ended: an unknown outcome, an invalid credential, or a timeout


@dataclass(frozen=True, slots=True)
class ItemResult:
    verdict: Verdict
    receipt: Receipt | None = None
    error: OrbitError | None = None

    @classmethod
    def of(cls, outcome: Receipt | OrbitError) -> Self:
        if isinstance(outcome, Receipt):
            return cls(Verdict.ACCEPTED, receipt=outcome)
        return cls(Verdict.UNKNOWN if isinstance(outcome, Unavailable) else Verdict.REJECTED, error=outcome)

    @property
    def ends_batch(self) -> bool:
        return isinstance(self.error, Unavailable | Unauthenticated)


NOT_ATTEMPTED: Final = ItemResult(Verdict.NOT_ATTEMPTED)


def accept_all(
    principal: Principal, submissions: Sequence[Submission], *, is_over: Callable[[], bool]
) -> list[ItemResult]:
    """Returns one result per submission, in order. Between transactions, `is_over` says whether to stop early.

    Never raises, which would hide what was committed before: an internal error ends the batch as UNKNOWN.
    """
    results: list[ItemResult] = []
    one_by_one = False
    while len(results) < len(submissions):
        if any(result.ends_batch for result in results) or is_over():
            break
        remaining = remaining_items(submissions, [result.error for result in results])
        group = remaining[:1] if one_by_one else remaining
        try:
            outcomes = _accept_group(principal, group)
        except Exception as error:
            if len(group) > 1 and not is_over():
                log_fallback("batch", error)
                one_by_one = True
                continue
            telemetry.batch_item_failed(error, is_outage=is_database_unavailable(error))
            outcomes = [Unavailable()]
        for outcome in outcomes:
            results.append(ItemResult.of(outcome if isinstance(outcome, OrbitError) else outcome.receipt))
    return results + [NOT_ATTEMPTED] * (len(submissions) - len(results))


def _accept_group(principal: Principal, group: Sequence[Submission]) -> list[Outcome]:
    """Runs one transaction. Returns the outcomes of the first items: at least one, but not always all."""
    if len(group) == 1:
        return accept_some(principal, group)
    # The shared transaction gets only half of the time. If one item waits for a lock until then, the other half remains
    # to accept the items before it one by one.
    with transaction_deadline(time.monotonic() + seconds_left() / 2):
        return accept_some(principal, group)
