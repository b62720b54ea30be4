"""A small shop on Celery, to compare with `after.py`. This file is not run.

celery -A before worker --queues shop-orders,shop-mail --concurrency 4
celery -A before beat
"""

from celery import Celery, chord, group
from celery.schedules import crontab

app = Celery("shop", broker="amqp://localhost", backend="redis://localhost")
app.conf.update(
    task_default_queue="shop-orders",
    task_routes={"before.send_mail": {"queue": "shop-mail"}},
    task_acks_late=True,
    task_reject_on_worker_lost=True,
    result_expires=3600,
    beat_schedule={"nightly": {"task": "before.close_books", "schedule": crontab(hour=3, minute=0)}},
)


class MailServerBusy(Exception):
    """A temporary mail server error."""


@app.task(priority=5, autoretry_for=(MailServerBusy,), retry_backoff=True, max_retries=2)
def send_mail(to: str, order: int) -> str:
    return deliver(to, f"your order {order}")


@app.task(bind=True)
def price(self, order: int, line: int) -> int:
    self.update_state(state="PROGRESS", meta={"percent": 50})
    return order * 10 + line


@app.task
def total(prices: list[int]) -> int:
    return sum(prices)


@app.task(bind=True, time_limit=30)
def export(self, orders: int) -> int:
    for _ in range(orders):
        pass  # `revoke(terminate=True)` kills the process in the middle of this
    return orders


@app.task
def close_books() -> str:
    return "closed"


def deliver(to: str, text: str) -> str:
    return f"{to}: {text}"


def place_order(order: int) -> int:
    send_mail.apply_async(("a@b.com", order), countdown=2, priority=9)
    return chord(group(price.s(order, line) for line in range(3)))(total.s()).get(timeout=20)
