"""The scheduler against a plain model of the rules, over whatever may happen to a node."""

import pytest
from hypothesis import settings

from tests.support.workers.scheduler_model import SchedulerAgainstModel

TestSchedulerAgainstModel = pytest.mark.slow(pytest.mark.timeout(300)(SchedulerAgainstModel.TestCase))
TestSchedulerAgainstModel.settings = settings(max_examples=150, stateful_step_count=60, deadline=None)
