"""The retry mode ON_REQUEST differs from NEVER only for a failure that requests a retry."""

from dataclasses import replace
from functools import partial
from itertools import product

import pytest

from tasks_app.contract.retries import NEVER, RetryPolicy
from tasks_app.contract.rulings import Report, Running, ruling_of

RUNNING = Running(replace(RetryPolicy.safe(), mode="ON_REQUEST"), 1, 3, 0, None, None, cancel_requested=False)
OBSTACLES = [{"cancel_requested": True}, {"deadline_at": 1}, {"has_open_step": True}, {"attempts": 3}]
OTHERS = [{}, {"attempt_timeout_at": 1}, {"is_atomic": True}, {"has_reconcile": True}]
end = partial(ruling_of, now_us=5, max_losses=3, random_unit=0.5)


@pytest.mark.parametrize("report", Report)
def test_without_a_request_every_ending_is_that_of_never(report: Report):
    for one, other in product(OBSTACLES + OTHERS, repeat=2):
        running = replace(RUNNING, **one | other)
        assert end(running, report) == end(replace(running, retry=NEVER), report)


@pytest.mark.parametrize("changes", [*OBSTACLES, {"retry": NEVER}, *OTHERS])
def test_a_request_is_granted_unless_something_forbids_a_retry(changes):
    ending = end(replace(RUNNING, **changes), Report.FAILED, retry_requested=True)

    assert (ending.state == "SCHEDULED") == (changes in OTHERS)
