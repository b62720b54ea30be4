"""Accepts a batch of submits, with one verdict for each item, as if each had been sent by itself.

The items share transactions. If one of those fails, the items are tried one by one, so that a bad item stops no other.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Final, Self

from tasks_app.databases.transactions import give_up_at, seconds_left
from tasks_app.domain.tasks.submission import Receipt, Submission, accept_some
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import OrbitError, Unauthenticated, Unavailable
from tasks_app.observability import telemetry

STOPPED_CODE: Final = "BATCH_STOPPED"
STOPPED_MESSAGE: Final = "not tried in this request; send the item again with the same key and content"


class Verdict(Enum):
    ACCEPTED = "ACCEPTED"  # committed now, or the key had a receipt
    REJECTED = "REJECTED"  # nothing was added; the batch goes on
    UNKNOWN = "UNKNOWN"  # the outcome could not be learned; ends the batch
    NOT_ATTEMPTED = "NOT_ATTEMPTED"  # the batch had ended: an unknown outcome, an invalid credential, or time was up


@dataclass(frozen=True, slots=True)
class ItemResult:
    """`receipt` exactly for ACCEPTED; `error` for REJECTED and UNKNOWN."""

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
    """One result per submission, in order. Between transactions, `is_over` says whether to stop early.

    Never raises, which would hide what was committed before: an internal error ends the batch as UNKNOWN.
    """
    results: list[ItemResult] = []
    one_by_one = False
    while (left := submissions[len(results) :]) and not any(result.ends_batch for result in results) and not is_over():
        try:
            if one_by_one or len(left) == 1:
                outcomes = accept_some(principal, left[:1])
            else:
                # A held lock must stop one item, not all: half of the time is kept to find out which.
                with give_up_at(time.monotonic() + seconds_left() / 2):
                    outcomes = accept_some(principal, left)
        except Exception as error:
            if not one_by_one and len(left) > 1 and not is_over():
                one_by_one = True
                continue
            telemetry.batch_item_failed(error)
            outcomes = [Unavailable()]
        results += [ItemResult.of(one if isinstance(one, OrbitError) else one.receipt) for one in outcomes]
    return results + [NOT_ATTEMPTED] * len(left)
