"""Cancel, signal and progress through the outbox, with a real node, a real worker and two relays."""

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from django.db import connections, transaction

from orbit_sdk import App, Config, Context, Credentials, FailedPrecondition
from orbit_sdk.app import TaskCanceled
from orbit_sdk.contrib.django.models import OutboxCommand
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.worker.running.background import in_background
from tests.sdk.shell import Shell
from tests.support.fixtures import RunningOrbit
from tests.support.waiting import eventually

pytestmark = [pytest.mark.database, pytest.mark.usefixtures("transactional_db")]
WAIT_SECONDS = 60


@pytest.fixture
def app(node: RunningOrbit, tmp_path: Path) -> Iterator[App]:
    """An App with the credential that `orbit_bootstrap --worker-access` writes."""
    Shell.in_new_namespace(tmp_path, node, "default")
    app = App(Config(Credentials.from_file(tmp_path / "orbit.json", url=node.url), outbox=True))

    def relay(stopping: threading.Event) -> None:
        Relay(app.client).run(stopping, interval=0.01)
        connections.close_all()

    with in_background(relay, relay):
        yield app
    app.close()


def test_a_task_is_signaled_from_its_transaction_and_reports_progress(app: App) -> None:
    @app.task(name="approve", steps=True)
    def approve(ctx: Context) -> Any:
        first = ctx.wait_for("first")
        ctx.progress(40, "half way")
        return [first, ctx.wait_for("second")]

    with app.worker():
        with transaction.atomic():
            handle = approve.delay()
            handle.signal("first", 1.5)
        eventually(lambda: handle.progress == (40, "half way"))
        handle.signal("second", {"by": "ada"})

        assert handle.get(WAIT_SECONDS) == [1.5, {"by": "ada"}]
        eventually(lambda: not OutboxCommand.objects.exists())
        with pytest.raises(FailedPrecondition):
            handle.signal("third")


def test_no_cancel_is_lost_while_relays_are_sending(app: App) -> None:
    ran: list[int] = []
    record = app.task(name="record")(lambda number: ran.append(number))

    with app.worker():
        with transaction.atomic():
            at_once = record.enqueue_many([((number,), {}) for number in range(10)])
            for handle in at_once:
                handle.cancel()
        racing = [record.apply_async((number,), delay=3600) for number in range(20)]
        for handle in reversed(racing):
            handle.cancel()

        for handle in [*at_once, *racing]:
            with pytest.raises(TaskCanceled):
                handle.get(WAIT_SECONDS)

    assert ran == []
    assert len(list(app.client.list_tasks())) == 30


def test_a_task_that_was_canceled_in_the_outbox_is_replayed_without_a_deadline(app: App) -> None:
    record = app.task(name="record")(lambda: None)
    with transaction.atomic():
        handle = record.delay()
        handle.cancel()
    with pytest.raises(TaskCanceled):
        handle.get(WAIT_SECONDS)

    replay = app.client.replay_task("again", handle.task_id, delay_ms=2 * 86_400_000)

    assert app.client.get_task(replay.task_id).deadline_at is None
