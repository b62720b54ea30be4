"""In a STRICT namespace, an urgent task displaces a reserved task that has not started. Running tasks continue.

    export ORBIT_URL=http://127.0.0.1:8080 ORBIT_CREDENTIALS_FILE=var/shop.json
    .venv/bin/python examples/strict_yield.py

To create such a namespace and var/shop.json, follow docs/without-django/python.md.

A worker runs one task of priority 0 and has reserved three more. When a task of priority 9 arrives, exactly one
reservation is released. The urgent task runs as soon as the slot is free. The displaced task runs later, without using
an extra attempt.
"""

import secrets
import signal
import threading
import time
from typing import Any

from orbit_sdk import Context, Credentials, OrbitClient, Policy, Priority, SubmitTask, TaskState, Worker

SCENE_SECONDS = 25
HELD = 4


def main() -> None:
    signal.alarm(SCENE_SECONDS)
    credentials = Credentials.from_env()
    assert credentials.policy is Policy.STRICT, (
        "this example needs a STRICT namespace; docs/without-django/python.md shows how to create one"
    )
    run = secrets.token_hex(4)
    order: list[int] = []
    running, go_on = threading.Event(), threading.Event()
    with OrbitClient.from_credentials(credentials) as orbit:
        queue = orbit.create_queue(f"strict-yield-{run}").queue_id
        worker = Worker.from_credentials(credentials, queues=[queue], concurrency=1, prefetch=HELD, drain_timeout=10)

        @worker.handler(f"work.{run}")
        def work(ctx: Context, payload: Any) -> bool:
            order.append(ctx.priority)
            if payload == 0:
                running.set()
                go_on.wait(SCENE_SECONDS)
                time.sleep(1)  # The urgent task is reserved, but its offer may not have reached this worker yet.
            return ctx.cancelled

        def submit(number: int, priority: int) -> str:
            task = SubmitTask(queue=queue, handler=f"work.{run}", payload=number, priority=priority)
            return orbit.submit_task(f"strict-yield-{run}-{number}", task).task_id

        normal = [submit(number, Priority.NORMAL) for number in range(HELD)]
        with worker:
            assert running.wait(SCENE_SECONDS)
            wait_until(lambda: orbit.queue_stats(queue).reserved == HELD - 1)
            urgent = submit(HELD, Priority.CRITICAL)
            wait_until(lambda: orbit.get_task(urgent).state is TaskState.RESERVED)
            go_on.set()
            done = [orbit.wait_task(task_id, timeout=SCENE_SECONDS) for task_id in [*normal, urgent]]
            assert worker.close() == 0

    assert [task.state for task in done] == [TaskState.SUCCEEDED] * (HELD + 1)
    assert not any(task.result for task in done), "no running task may be asked to stop"
    assert {task.attempts for task in done} == {1}
    assert order == [0, 9, 0, 0, 0], order
    print(f"held={HELD} yielded={sum(task.yields for task in done)} interrupted=0")
    print(f"executed_priorities={','.join(map(str, order))} attempts_per_task=1")


def wait_until(condition: Any) -> None:
    """Wait until the condition is true. The alarm signal enforces the timeout."""
    while not condition():
        time.sleep(0.05)


if __name__ == "__main__":
    main()
