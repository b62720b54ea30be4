"""Submit three tasks with priorities 0, 9 and 4. A worker with one slot runs them in the order 9, 4, 0.

    export ORBIT_URL=http://127.0.0.1:8080 ORBIT_CREDENTIALS_FILE=var/demo.credentials.json
    .venv/bin/python examples/priority.py

The credential needs queues:manage, tasks:submit, tasks:read, workers:connect and workers:consume on all queues. Each
run creates its own queue and handler, and keeps the finished tasks. The script exits with a nonzero status on any
unexpected result.
"""

import secrets
import signal
from typing import Any

from orbit_sdk import Context, OrbitClient, SubmitTask, TaskState, Worker

SCENE_SECONDS = 25
TASK_DEADLINE_MS = 20_000
PRIORITIES = (0, 9, 4)
BIG = 9_007_199_254_740_993  # too large for a float to represent exactly


def main() -> None:
    signal.alarm(SCENE_SECONDS)  # overall timeout
    run = secrets.token_hex(4)
    handler = f"object.prepare.{run}"
    with OrbitClient.from_env() as orbit:
        queue = orbit.create_queue(f"priority-{run}")
        task_ids = {}
        for priority in PRIORITIES:
            payload = {"object_ref": f"objects/{priority}", "sequence": BIG}
            task = SubmitTask(queue.queue_id, handler, payload, priority=priority, expires_in_ms=TASK_DEADLINE_MS)
            task_ids[priority] = orbit.submit_task(f"priority-{run}-{priority}", task).task_id

        executed: list[int] = []
        worker = Worker.from_env(queues=[queue.queue_id], concurrency=1, drain_timeout=10)

        @worker.handler(handler)
        def prepare(ctx: Context, payload: Any) -> Any:
            executed.append(ctx.priority)
            return payload

        with worker:
            for priority, task_id in task_ids.items():
                done = orbit.wait_task(task_id, timeout=SCENE_SECONDS)
                assert (done.state, done.attempts) == (TaskState.SUCCEEDED, 1), done
                assert done.result == {"object_ref": f"objects/{priority}", "sequence": BIG}, done.result
            assert worker.close() == 0, "attempts were left running"

    assert executed == sorted(PRIORITIES, reverse=True), f"executed {executed}"
    print(f"submitted_priorities={joined(PRIORITIES)} executed_priorities={joined(executed)}")
    print(f"completed={len(task_ids)} attempts_per_task=1 worker_drained=true")


def joined(numbers: tuple[int, ...] | list[int]) -> str:
    return ",".join(map(str, numbers))


if __name__ == "__main__":
    main()
