"""Runs coroutines that nobody awaits, and logs their errors."""

import asyncio
from collections.abc import Awaitable

from workers_app import telemetry


class Background:
    """Keeps asyncio tasks until they end, because the event loop has only weak references to them."""

    def __init__(self) -> None:
        self.tasks: set[asyncio.Task[None]] = set()

    def spawn(self, work: Awaitable[object], name: str = "background") -> asyncio.Task[None]:
        task = asyncio.create_task(logging_errors(work, name))
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        return task


async def logging_errors(work: Awaitable[object], name: str) -> None:
    """Use this for work that is retried later, or that lease expiry recovers."""
    try:
        await work
    except Exception as error:
        telemetry.failed(name, error)
