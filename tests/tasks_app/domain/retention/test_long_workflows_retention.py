"""Retention deletes only a few long workflows in each transaction."""

import json

import pytest

from tasks_app.domain import retention
from tasks_app.domain.retention import old_tasks
from tests.support.domain.retention import count
from tests.support.domain.retention import in_days as in_days
from tests.support.domain.retention import receipts_may_outlive_tasks as receipts_may_outlive_tasks
from tests.tasks_app import factories as f


@pytest.mark.parametrize(
    ("name", "days", "limit", "maximum"), [("tasks", 31, "STEP_ROWS_MAX", 4), ("succeeded", 8, "STEP_BYTES_MAX", 400)]
)
def test_a_batch_is_limited_by_its_steps(tenant, in_days, monkeypatch, name, days, limit, maximum):
    monkeypatch.setattr(old_tasks, limit, maximum)
    for steps in (5, 3, 3):
        offer = f.running(tenant)
        for number in range(steps):
            f.step(offer, str(number), result=json.dumps("x" * 98))
        f.finish(offer)
    in_days(days)
    (kind,) = (kind for kind in retention.kinds() if kind.name == name)

    deleted = [batch.rows for batch in retention.run(kind) if batch.rows]

    assert (deleted, count("orbit_step")) == ([1, 1, 1], 0)
