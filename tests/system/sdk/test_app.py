"""The App facade in a real STRICT namespace."""

import threading

import pytest

from orbit_sdk import App, Config, Context, Priority
from tests.support.sdk.real_app import SECONDS
from tests.support.sdk.real_app import app as app


@pytest.mark.smoke
def test_the_most_urgent_runs_first_across_queues_and_children_inherit(app: App) -> None:
    email = app.config.default_queue.replace("bulk", "email")
    order: list[tuple[str, int]] = []
    gate, running = threading.Event(), threading.Event()

    @app.task(name="blocker")
    def blocker() -> None:
        running.set()
        gate.wait(SECONDS)

    @app.task(name="bulk")
    def bulk(ctx: Context, n: int) -> int:
        order.append(("bulk", ctx.priority))
        return n

    @app.task(name="mail", queue=email, priority=Priority.HIGH)
    def mail(ctx: Context) -> str:
        order.append(("mail", ctx.priority))
        child = ctx.publish(bulk, args=(1,)) if ctx.priority == Priority.CRITICAL else None
        return child.task_id if child else ""

    app.ensure_queues()
    first = blocker.delay(priority=9)
    with app.worker():
        assert running.wait(SECONDS)
        handles = [bulk.delay(0), mail.delay(), bulk.delay(0, priority=0), mail.delay(priority=Priority.CRITICAL)]
        gate.set()
        first.get(SECONDS)
        results = [handle.get(SECONDS) for handle in handles]
        child = app.client.wait_task(str(results[3]), timeout=SECONDS)

    assert child.priority == 9
    assert order == [("mail", 9), ("bulk", 9), ("mail", 5), ("bulk", 0), ("bulk", -4)]


def test_each_layer_of_priority_decides_on_a_real_node(app: App) -> None:
    """Call > task > `QueueConfig.default_priority` > `Config.default_priority` > Orbit's own default."""
    bulk = app.config.default_queue
    email = bulk.replace("bulk", "email")
    app.ensure_queues()
    configured = App(Config(credentials=app.credentials, default_queue=email, default_priority=2), client=app.client)

    @app.task(name="plain", queue=email)
    def plain() -> None: ...

    @app.task(name="of-the-task", priority=1)
    def of_the_task() -> None: ...

    @app.task(name="of-the-queue")
    def of_the_queue() -> None: ...

    @configured.task(name="of-the-configuration")
    def of_the_configuration() -> None: ...

    sent = [
        of_the_task.delay(priority=7),
        of_the_task.delay(),
        of_the_queue.delay(),
        of_the_configuration.delay(),
        plain.delay(),
    ]
    assert [handle.task().priority for handle in sent] == [7, 1, -4, 2, 0]
