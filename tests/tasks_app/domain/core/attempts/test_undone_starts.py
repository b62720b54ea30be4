"""A start that the worker gives back is not a retry."""

import pytest

from tasks_app.observability import tallies
from tasks_app.rules.attempt_items import Answer
from tasks_app.states import EventType
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant

pytestmark = pytest.mark.main_job


def test_the_charts_count_no_retry_for_a_task_that_did_not_run(tenant: Tenant):
    f.submit(tenant, retry=f.SAFE)
    ahead = f.claim_one(tenant, starter=f.starter(tenant), starts_ahead=True)
    tallies.drain()

    assert f.release(ahead, unsent=True)[0].answer is Answer.RELEASED

    retried = tallies.COUNTED.index(EventType.RETRY_SCHEDULED)
    assert sum(numbers[retried] for numbers in tallies.drain().values()) == 0
