"""The kinds and limits of recorded endings (docs/internals/decisions/workflows.md)."""

import enum
from datetime import timedelta

HANDLERS_MAX = 500  # in one request
ENDINGS_MAX = 200  # in one response
FAILURES_MAX = 100  # in one response of `/v1/failures:watch`
# For how long failures are still recorded when no worker asks for them, and for how long a settlement is listed.
WATCH_PERIOD = timedelta(days=30)


class EndingKind(enum.StrEnum):
    """Why a worker must learn of an ending."""

    FAILURE = "FAILURE"
    SETTLEMENT = "SETTLEMENT"
    CELERY = "CELERY"
