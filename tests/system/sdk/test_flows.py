"""Flows on a real node, with a real worker."""

import threading
from decimal import Decimal
from typing import Any

import pytest

from orbit_sdk import App, Context, chain, group
from tests.support.sdk.real_app import SECONDS, app

__all__ = ["app"]


@pytest.mark.smoke
def test_cancel_stops_a_running_part(app: App) -> None:
    running: list[str] = []
    started = threading.Event()

    @app.task(name="wait")
    def wait(ctx: Context) -> None:
        running.append(ctx.task.task_id)
        started.set()
        ctx.wait_cancelled(SECONDS)
        ctx.raise_if_cancelled()

    app.ensure_queues()
    with app.worker():
        handle = group(chain(wait.si(), wait.si())).delay()
        assert started.wait(SECONDS)
        handle.cancel()

        assert app.client.wait_task(running[0], timeout=SECONDS).state == "CANCELED"


def test_numbers_keep_their_types(app: App) -> None:
    numbers = [Decimal("1.10"), Decimal(5), Decimal("1E+3"), 1.1, 5]

    @app.task(name="echo")
    def echo(value: Any) -> Any:
        return value

    app.ensure_queues()
    with app.worker():
        handles = [echo.delay(numbers), chain(echo.s(numbers), echo.s()).apply_async(expires_in=600)]

        assert [repr(handle.get(SECONDS)) for handle in handles] == [repr(numbers)] * 2
