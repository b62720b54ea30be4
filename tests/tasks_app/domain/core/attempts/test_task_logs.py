"""What handlers write: the newest lines are kept, and what is missing is counted."""

import pytest

from tasks_app.domain.core.attempts import logs
from tasks_app.domain.core.attempts.logs import Lines
from tasks_app.domain.core.claims.claims import Offer
from tasks_app.errors import NotFound
from tasks_app.limits import LOG_BYTES_MAX
from tests.tasks_app.factories import Tenant, make_tenant


def test_lines_are_added_and_the_oldest_make_room(tenant: Tenant, running: Offer):
    task_id, attempt_id = running.task.task_id, running.task.attempt_id
    logs.append([Lines(attempt_id, "one\n"), Lines(attempt_id, "两\n")])
    logs.append([Lines(attempt_id, "three\n")])
    (log,) = logs.of_task(tenant.principal, task_id)
    assert (log.number, log.text, log.dropped) == (1, "one\n两\nthree\n", 0)
    logs.append([Lines(attempt_id, f"{'x' * 1000}\n" * 66)])
    (log,) = logs.of_task(tenant.principal, task_id)
    assert len(log.text) <= LOG_BYTES_MAX and set(log.text.splitlines()) == {"x" * 1000}
    assert log.dropped + log.text.count("\n") == 3 + 66
    with pytest.raises(NotFound):
        logs.of_task(make_tenant().principal, task_id)


@pytest.mark.parametrize(
    ("before", "more", "text", "dropped"),
    [
        (Lines("a", "1\n"), Lines("a", "2\n"), "1\n2\n", 0),
        (Lines("a", "1\n", 4), Lines("a", "9\n", 3), "9\n", 8),  # no gap between the lines that are shown
        (Lines("a", ""), Lines("a", "é" * LOG_BYTES_MAX + "\n"), "é" * (LOG_BYTES_MAX // 2 - 1) + "\n", 1),
    ],
)
def test_what_is_shown_has_no_gap(before: Lines, more: Lines, text: str, dropped: int):
    assert logs.joined(before, more) == Lines("a", text, dropped)
