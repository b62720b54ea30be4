"""Snoozes tasks through the domain."""

from tasks_app.rules.attempt_items import Hold, Snooze
from tests.tasks_app import factories as f

HOUR_MS = 3_600_000


def snooze(offer, hold: Hold | None = None, after_ms: int = HOUR_MS):
    return f.finish(offer, f.Report.WAITING, snooze=Snooze(after_ms, hold))
