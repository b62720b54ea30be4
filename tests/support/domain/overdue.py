"""Lets a running task outlast a time limit of one second, without waiting."""

from django.conf import settings

from tasks_app.states import TaskState
from tests.tasks_app import factories as f


def let_pass(task, microseconds):
    """Moves the times of a running task back."""
    row = f.row(task)
    times = {name: getattr(row, name) for name in ("available_at", "started_at", "lease_until", "deadline_at")}
    f.set_columns(task, **{name: at - microseconds for name, at in times.items() if at is not None})


def outlast_its_limit(task):
    """The worker renews the task for two lease periods after the grace period. Returns the last answer."""
    let_pass(task, (1000 + settings.ORBIT.finish_grace_ms) * 1000)
    for _ in range(6):
        f.sweep()
        answer = f.renew(task).answer
        if f.state(task) is TaskState.RUNNING:
            let_pass(task, settings.ORBIT.lease_ms * 1000 // 3)
    f.sweep()
    return answer
