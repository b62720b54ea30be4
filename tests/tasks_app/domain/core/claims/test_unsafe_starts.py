"""How many tasks that are not safe to repeat one claim may start."""

from types import SimpleNamespace

from tasks_app.domain.core.claims.values import UnsafeStarts


def test_a_retried_transaction_does_not_use_up_the_limit():
    starts = UnsafeStarts(limit=2)

    admitted = [starts.admit(SimpleNamespace(task_id=task_id)) for task_id in "ababc"]

    assert admitted == [True, True, True, True, False]
    assert len(starts.tasks) == 4
