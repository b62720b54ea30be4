"""Tracks the steps and waits of an async handler, which may outlive it or never be awaited."""

import asyncio
import inspect
from collections.abc import Coroutine
from typing import Any

from orbit_sdk.client.driven import adrive
from orbit_sdk.worker.workflows.work import Work, aperform


class CoroutineSteps:
    def __init__(self) -> None:
        self._created: list[Coroutine[Any, Any, Any]] = []
        self._running: set[asyncio.Future[None]] = set()

    def track(self, work: Work) -> Coroutine[Any, Any, Any]:
        coroutine = self._run_tracked(work)
        self._created.append(coroutine)
        return coroutine

    async def _run_tracked(self, work: Work) -> Any:
        finished = asyncio.get_running_loop().create_future()
        self._running.add(finished)
        try:
            return await adrive(work, aperform)
        finally:
            self._running.discard(finished)
            finished.set_result(None)

    async def wait_until_ended(self) -> bool:
        """Return False if a step was never awaited."""
        while self._running:
            await asyncio.wait(self._running)
        never_awaited = [
            coroutine for coroutine in self._created if inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED
        ]
        for coroutine in never_awaited:
            coroutine.close()
        return not never_awaited
