"""The shop from `before.py`, ported to Orbit: retries, delays, joined results, cancellation and a nightly schedule.

    export ORBIT_URL=http://127.0.0.1:8080 ORBIT_CREDENTIALS_FILE=var/demo.credentials.json
    .venv/bin/python examples/from_celery/after.py

A real project runs `orbit worker after:app` alongside its web processes. Here one process does both, so you can try
`docs/without-django/from-celery.md` with one command.
"""

import secrets
import signal
import time

from orbit_sdk import App, Config, Context, Priority, Retry, RetryPolicy, TaskState
from orbit_sdk.app import TaskCanceled

SCENE_SECONDS = 25

app = App(Config(default_queue="shop-orders"))


class MailServerBusy(Exception):
    """A temporary mail server error."""


# A mail must not go out twice, so this task runs again only if it raises `Retry`, with three attempts in total.
# If its worker dies, it becomes UNKNOWN. With `acks_late`, the Celery version could send the mail again.
@app.task(queue="shop-mail", priority=Priority.HIGH, retry=RetryPolicy.on_request(3, initial_backoff_ms=200))
def send_mail(ctx: Context, to: str, order: int) -> str:
    try:
        return deliver(to, f"your order {order}", attempt=ctx.attempt)
    except MailServerBusy:
        raise Retry(after=0.2) from None


# `retry=3` marks a task as safe to repeat: it gets three attempts, after any exception or a lost worker.
@app.task(retry=3)
def price(ctx: Context, order: int, line: int) -> int:
    ctx.progress(50)
    return order * 10 + line


@app.task
def total(prices: list[int]) -> int:
    return sum(prices)


@app.task
def export(ctx: Context, orders: int) -> int:
    for _ in range(orders):
        ctx.raise_if_cancelled()  # cancellation is cooperative: the task stops here
        ctx.wait_cancelled(0.1)
    return orders


@app.task(schedule="0 3 * * *", timezone="Europe/Berlin", retry=3)
def close_books() -> str:
    """Safe to repeat, because closing books that are already closed changes nothing."""
    return "closed"


def deliver(to: str, text: str, *, attempt: int) -> str:
    if attempt < 2:
        raise MailServerBusy
    return f"{to}: {text}"


def place_order(order: int) -> int:
    # The key is derived from the order, so running this again after a crash creates no duplicate tasks.
    send_mail.apply_async(("a@b.com", order), delay=0.5, priority=Priority.CRITICAL, key=f"order-{order}/mail")
    handles = [price.apply_async((order, line), key=f"order-{order}/price-{line}") for line in range(3)]
    prices = [handle.get(timeout=20) for handle in handles]  # wait for each result
    return total.apply_async((prices,), key=f"order-{order}/total").get(timeout=20)


def nightly_plan_id() -> str:
    """Wait until the worker has stored the schedule of `close_books`, and return the ID of its plan."""
    while True:
        for plan in app.client.list_plans():
            if plan.name == close_books.name:
                return plan.plan_id
        time.sleep(0.1)


def main() -> None:
    signal.alarm(SCENE_SECONDS)
    app.ensure_queues()
    order = secrets.randbelow(10**9)
    with app.worker(concurrency=4):
        print(f"total={place_order(order) - 30 * order}")
        mail = send_mail.apply_async(("a@b.com", order), delay=0.5, priority=9, key=f"order-{order}/mail")
        sent = mail.get(timeout=20)
        print(f"mail_sent_once={mail.deduplicated} attempts={mail.task().attempts} text_is_right={str(order) in sent}")

        long = export.delay(1000)
        while long.state is not TaskState.RUNNING:
            app.client.get_task(long.task_id, wait_ms=1000, revision=long.task().revision)
        long.cancel("enough")
        try:
            long.get(timeout=20)
        except TaskCanceled:
            print("export=CANCELED")

        trigger = app.client.trigger_plan(f"try-{order}", nightly_plan_id())  # do not wait until 03:00
        print(f"books={app.client.wait_task(trigger.task_id, timeout=20).result}")
    app.close()


if __name__ == "__main__":
    main()
