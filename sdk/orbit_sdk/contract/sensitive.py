"""The rules for erasing sensitive payloads."""

from datetime import timedelta

# How long a payload is kept after a reconciliation, for an `on_settled` task of which no worker has told Orbit yet.
RECONCILED_HOLD = timedelta(days=1)
CHECK_SECONDS_MIN, CHECK_SECONDS_MAX = 1.0, 3600.0
ERASED_MESSAGE = "the message was erased, because the task is sensitive"


def seconds_to_next_check(waited: timedelta) -> float:
    # The pauses double, so that a short task is erased soon and a long wait costs little.
    return min(max(waited.total_seconds(), CHECK_SECONDS_MIN), CHECK_SECONDS_MAX)
