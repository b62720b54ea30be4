"""Maintenance skips a row that keeps failing, however long that lasts."""

from tasks_app.observability import telemetry
from tasks_app.runtime.failure_backoff import PAUSE_SECONDS_MAX, FailureBackoff


def test_the_pause_grows_to_its_limit_and_stays_there_for_thousands_of_failures(monkeypatch):
    pauses = []
    monkeypatch.setattr(telemetry, "due_change_failed", lambda *args, **fields: pauses.append(fields["pause_seconds"]))
    backoff = FailureBackoff("task")

    for _ in range(2000):
        backoff.failed("broken", ValueError("invalid row"))

    assert pauses[:4] == [0, 2, 6, 14]
    assert set(pauses[10:]) == {PAUSE_SECONDS_MAX}
    assert backoff.skipped() == {"broken"}
