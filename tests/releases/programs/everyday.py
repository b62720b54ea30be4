"""Everyday use of the client, a worker and an App. With the argument `steps`, it also runs a task with steps."""

import secrets
import threading
from functools import partial
from typing import Any

import orbit_sdk
from orbit_sdk import App, BatchItem, Config, Context, Fail, OrbitClient, Retry, RetryPolicy, SubmitTask, Worker

SECONDS = 60.0
running = threading.Event()


def add(ctx: Context, payload: Any) -> Any:
    ctx.progress(50, "half of it")
    ctx.log.info("adding")
    return sum(payload)


def second_time(ctx: Context, payload: Any) -> int:
    if ctx.attempt == 1:
        raise Retry(after=0)
    return ctx.attempt


def refuse(ctx: Context, payload: Any) -> None:
    raise Fail("NO", "never", details=payload)


def until_stopped(ctx: Context, payload: Any) -> None:
    running.set()
    ctx.wait_cancelled(SECONDS)
    ctx.raise_if_cancelled()


def charge(ctx: Context, payload: Any) -> Any:
    # The earliest releases have no `using`.
    once = ctx.using(once=True).step if hasattr(ctx, "using") else partial(ctx.step, once=True)
    charged = once("charge", lambda: payload)
    (sent,) = ctx.gather([ctx.child("add", [charged, 1])])
    return sent, ctx.wait_for("receipt")


def main() -> None:
    with OrbitClient.from_env() as orbit:
        queue = orbit.create_queue(f"everyday-{secrets.token_hex(6)}").name
        worker = Worker.from_credentials(orbit.credentials, queues=[queue], concurrency=4)
        for function in (add, second_time, refuse, until_stopped):
            worker.handler(function.__name__)(function)
        worker.handler("charge", steps=True)(charge)

        def task(handler: str, payload: Any, **more: Any) -> SubmitTask:
            return SubmitTask(queue=queue, handler=handler, payload=payload, **more)

        with worker:
            accepted = orbit.submit_task(f"{queue}/add", task("add", [1, 2]))
            assert orbit.submit_task(f"{queue}/add", task("add", [1, 2])).deduplicated
            assert orbit.wait_task(accepted.task_id, timeout=SECONDS).result == 3
            assert [event.type for event in orbit.task_events(accepted.task_id)][-1] == "SUCCEEDED"

            safe = task("second_time", None, retry=RetryPolicy.safe(initial_backoff_ms=0))
            items = [BatchItem(f"{queue}/1", safe), BatchItem(f"{queue}/2", task("refuse", {"n": 1}))]
            batch = orbit.submit_tasks(items)
            ids = [item.receipt.task_id for item in batch.items if item.receipt is not None]
            again, refused = (orbit.wait_task(task_id, timeout=SECONDS) for task_id in ids)
            assert refused.error is not None
            assert (again.result, refused.error.details) == (2, {"n": 1})

            stopped = orbit.submit_task(f"{queue}/stop", task("until_stopped", None)).task_id
            assert running.wait(SECONDS)
            orbit.cancel_task(stopped, orbit.get_task(stopped).revision)
            assert orbit.wait_task(stopped, timeout=SECONDS).state == "CANCELED"

            charged = orbit.submit_task(f"{queue}/charge", task("charge", 5, retry=RetryPolicy.safe())).task_id
            orbit.signal_task(f"{queue}/receipt", charged, "receipt", "sent")
            assert orbit.wait_task(charged, timeout=SECONDS).result == [6, "sent"]
            assert {task.state for task in orbit.list_tasks(queue=queue)} == {"SUCCEEDED", "FAILED", "CANCELED"}


def use_an_app() -> None:
    queue = f"everyday-{secrets.token_hex(6)}"
    app = App(Config.from_env(default_queue=queue, concurrency=2, submit_seconds=SECONDS))

    @app.task(name="everyday.multiply")
    def multiply(left: int, right: int = 1) -> int:
        return left * right

    app.ensure_queues()
    with app.worker(queues=[queue], prefetch=2):
        assert multiply.delay(6, right=7).get(timeout=SECONDS) == 42


if __name__ == "__main__":
    main()
    use_an_app()
    print(orbit_sdk.__file__)  # the test checks which SDK ran
