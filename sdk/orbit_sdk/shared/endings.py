"""The kinds and limits of recorded endings, which servers and workers share (docs/internals/decisions/workflows.md)."""

import enum
from datetime import timedelta

HANDLERS_MAX = 500  # in one request
ENDINGS_MAX = 200  # in one response
FAILURES_MAX = 100  # in one response of `/v1/failures:watch`
# For how long failures are still recorded when no worker asks for them, and for how long a settlement is listed.
WATCH_PERIOD = timedelta(days=30)


class EndingKind(enum.StrEnum):
    """Why a worker must learn of an ending."""

    FAILURE = "FAILURE"  # A task of a watched handler has failed, expired or been canceled: for `on_failure`.
    SETTLEMENT = "SETTLEMENT"  # A reconciliation has ended a task: for `on_settled`.
    CELERY = "CELERY"  # A Celery task has ended or become UNKNOWN, or has had another event since.
