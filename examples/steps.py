"""Process an order in durable steps, killing the worker just after it charges the card.

    export ORBIT_URL=http://127.0.0.1:8080 ORBIT_CREDENTIALS_FILE=var/demo.credentials.json
    .venv/bin/python examples/steps.py

Only the payment provider then knows whether the card was charged. The task waits until an operator checks the
provider's records and reconciles it. Another worker then resumes after the charge step.

The credential needs queues:manage, tasks:submit, tasks:read, tasks:reconcile, tasks:signal, workers:connect and
workers:consume on all queues.
"""

import os
import secrets
import signal
import subprocess
import sys
import tempfile
from datetime import timedelta
from pathlib import Path
from typing import Any

from orbit_sdk import Context, Decision, OrbitClient, RetryPolicy, SubmitTask, TaskState, Worker

SCENE_SECONDS = 25
# Orbit detects a killed worker when its lease expires: here after two seconds, plus a five-second grace period.
ATTEMPT_TIMEOUT_MS = 2_000
ORDER = {"id": 4711, "photos": ["front", "back", "inside"]}


def worker(queue_id: str, books: Path) -> Worker:
    found = Worker.from_env(queues=[queue_id], concurrency=4)

    @found.handler("order.fulfil", steps=True)
    def fulfil(ctx: Context, order: Any) -> Any:
        paid = ctx.using(once=True).step("charge", charge, books, order["id"])
        label = ctx.step("label", print_label, order["id"])
        photos = ctx.gather([ctx.child("photo.resize", photo) for photo in order["photos"]])
        approval = ctx.wait_for("approved", timeout=timedelta(days=2))
        return {"charge": paid["id"], "label": label, "photos": photos, "approved_by": approval["by"]}

    @found.handler("photo.resize")
    def resize(ctx: Context, photo: Any) -> Any:
        return f"{photo}-small.jpg"

    return found


def charge(books: Path, order: int) -> Any:
    """Charge the card. The worker is killed before it can report the result."""
    with books.open("a") as provider:
        provider.write(f"payment-{order}\n")
    os.kill(os.getpid(), signal.SIGKILL)


def print_label(order: int) -> str:
    return f"label-{order}"


def main(books: Path) -> None:
    signal.alarm(SCENE_SECONDS)  # overall timeout
    run = secrets.token_hex(4)
    with OrbitClient.from_env() as orbit:
        queue_id = orbit.create_queue(f"steps-{run}").queue_id
        safe = RetryPolicy.safe()
        task = SubmitTask(queue_id, "order.fulfil", ORDER, retry=safe, attempt_timeout_ms=ATTEMPT_TIMEOUT_MS)
        task_id = orbit.submit_task(f"order-{run}", task).task_id
        killed = subprocess.run([sys.executable, __file__, queue_id, str(books)], check=False)  # noqa: S603
        assert killed.returncode == -signal.SIGKILL, killed

        left = orbit.wait_task(task_id, timeout=SCENE_SECONDS)
        assert left.state is TaskState.UNKNOWN and left.error is not None, left
        (step,) = orbit.task_steps(task_id)
        print(
            f"{left.state}: did {step.name!r} happen? Its worker was killed, and the step is not retried automatically"
        )

        payments = books.read_text().split()
        print(f"the provider has recorded {len(payments)} payment, so it did")
        reason = "confirmed in the provider's records"
        orbit.reconcile_task(
            task_id, left.revision, Decision.CONTINUE, reason, step=step.name, result={"id": payments[0]}
        )
        with worker(queue_id, books):
            orbit.signal_task(f"approve-{run}", task_id, "approved", {"by": "ann"})
            done = orbit.wait_task(task_id, timeout=SCENE_SECONDS)
    assert done.state is TaskState.SUCCEEDED, (done.state, done.error)
    result = done.result
    print(f"{done.state}: {result['charge']}, {len(result['photos'])} photos, by {result['approved_by']}")
    assert books.read_text().split() == payments
    print("charged once: the second worker found the recorded charge and resumed after it")


if __name__ == "__main__":
    if len(sys.argv) > 1:
        worker(sys.argv[1], Path(sys.argv[2])).run(quiet=True)
    else:
        with tempfile.TemporaryDirectory() as folder:
            main(Path(folder) / "payments")
