"""Runs a backlog of short tasks, from which a worker builds a reserve if both it and its node support one."""

import secrets
from collections import Counter

from orbit_sdk import BatchItem, OrbitClient, RetryPolicy, SubmitTask, Worker

TASKS = 96

with OrbitClient.from_env() as client:
    queue = client.create_queue(f"short-{secrets.token_hex(6)}").name
    retries = [RetryPolicy.safe() if number % 2 else RetryPolicy() for number in range(TASKS)]
    items = [
        BatchItem(f"{queue}-{number}", SubmitTask(queue=queue, handler="short", payload={"n": number}, retry=retry))
        for number, retry in enumerate(retries)
    ]
    results = [
        result for first in range(0, TASKS, 32) for result in client.submit_tasks(items[first : first + 32]).items
    ]

    runs = Counter()
    worker = Worker.from_credentials(client.credentials, queues=[queue], concurrency=2)
    worker.handler("short")(lambda ctx, payload: runs.update([payload["n"]]))
    with worker:
        tasks = [client.wait_task(result.receipt.task_id, timeout=60) for result in reversed(results)]

assert {(task.state, task.attempts) for task in tasks} == {("SUCCEEDED", 1)}
assert runs == Counter(range(TASKS))
