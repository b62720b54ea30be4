"""The limits of `on_failure` that servers and workers share."""

from datetime import timedelta

HANDLERS_MAX = 500  # in one request
FAILURES_MAX = 100  # in one response
WATCH_PERIOD = timedelta(days=30)  # for how long failures are still recorded when no worker asks for them
