"""Submit a batch of eight tasks against a quota of four, free capacity, then retry the rejected half with the same
keys.

    export ORBIT_URL=http://127.0.0.1:8080 ORBIT_CREDENTIALS_FILE=var/demo.credentials.json
    .venv/bin/python examples/batch.py

Each item gets one of four statuses. A rejected item is not stored, and retrying it with the same key and content never
creates a duplicate. The script exits with a nonzero status on any unexpected result.
"""

import secrets
import signal
from collections import Counter
from typing import Any

from orbit_sdk import BatchItem, BatchResult, BatchStatus, Context, OrbitClient, SubmitTask, TaskState, Worker

SCENE_SECONDS = 25
ITEMS = 8
ROOM = 4


def main() -> None:
    signal.alarm(SCENE_SECONDS)
    run = secrets.token_hex(4)
    handler = f"file.convert.{run}"
    with OrbitClient.from_env() as orbit:
        queue = orbit.create_queue(f"batch-{run}", max_unfinished=ROOM)
        # A real program stores these in its own database before sending them.
        tasks = [SubmitTask(queue.queue_id, handler, {"source_ref": f"objects/{n}"}) for n in range(ITEMS)]
        items = [BatchItem(key=f"conversion-{run}-{n:03}", task=task) for n, task in enumerate(tasks)]
        first = orbit.submit_tasks(items)
        refused = [items[item.index] for item in first.items if item.status is BatchStatus.REJECTED]
        assert outcomes(first) == ["ACCEPTED"] * ROOM + ["REJECTED QUEUE_FULL"] * (ITEMS - ROOM), outcomes(first)
        print(f"{ITEMS} sent: {ROOM} ACCEPTED, {len(refused)} REJECTED QUEUE_FULL")

        runs: Counter[str] = Counter()
        worker = Worker.from_env(queues=[queue.queue_id], concurrency=4, drain_timeout=10)

        @worker.handler(handler)
        def convert(ctx: Context, payload: Any) -> str:
            runs[payload["source_ref"]] += 1
            return str(payload["source_ref"])

        with worker:
            wait_for_accepted(orbit, first)
            second = orbit.submit_tasks(refused)
            assert outcomes(second) == ["ACCEPTED"] * len(refused), outcomes(second)
            wait_for_accepted(orbit, second)
            # Resend the batch, as after a lost response. Orbit returns the original receipts and adds no tasks.
            again = orbit.submit_tasks(items)
            assert worker.close() == 0

    task_ids = {item.receipt.task_id for item in again.items if item.receipt and item.receipt.deduplicated}
    assert len(task_ids) == ITEMS, outcomes(again)
    assert sorted(runs.values()) == [1] * ITEMS, runs
    print(f"room made: {len(second.items)} ACCEPTED with the same keys, {sum(runs.values())} run, 0 doubled")


def outcomes(result: BatchResult) -> list[str]:
    return [f"{item.status} {item.error.code}" if item.error else str(item.status) for item in result.items]


def wait_for_accepted(orbit: OrbitClient, result: BatchResult) -> None:
    for item in result.items:
        if item.receipt is not None:
            assert not item.receipt.deduplicated
            assert orbit.wait_task(item.receipt.task_id, timeout=SCENE_SECONDS).state is TaskState.SUCCEEDED


if __name__ == "__main__":
    main()
