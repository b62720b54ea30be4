"""A task that waits for a start rate follows the current rate."""

import pytest

from tests.support.waiting import eventually
from tests.tasks_app import factories as f

SETTERS = {
    "tenant": lambda tenant, rate: f.set_quotas(tenant, start_rate=rate),
    "queue": lambda tenant, rate: f.change_queue(tenant, start_rate=rate),
    "all keys": lambda tenant, rate: f.change_queue(tenant, key_start_rate=rate),
    "one key": lambda tenant, rate: f.set_key(tenant, "a", start_rate=rate),
}


@pytest.mark.parametrize("rate", [None, (100, 1000)])
@pytest.mark.parametrize("owner", SETTERS)
def test_the_wait_ends_when_the_rate_is_raised_or_removed(tenant, owner, rate):
    SETTERS[owner](tenant, (1, 3_600_000))
    f.finish(f.running(tenant, fairness_key="a"))
    held = f.submit(tenant, fairness_key="a")
    assert f.claim_ids(tenant) == []

    SETTERS[owner](tenant, rate)

    eventually(lambda: f.claim_ids(tenant) == [held], 30)
