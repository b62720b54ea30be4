"""Words for tests that run a worker beside the scripted node."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from orbit_sdk import Context, Worker
from tests.sdk.fake_node import FakeNode
from tests.support import wire

MakeWorker = Callable[..., Worker]


def run(
    node: FakeNode, worker: Worker, handler: Callable[..., Any], payload: Any = None, **task: Any
) -> wire.FinishItem:
    """The report of one task for this handler, after the worker has drained."""
    worker.handler("h")(handler)
    attempt = node.submit("h", payload, **task)
    with worker:
        return node.report_of(attempt)


def holding(worker: Worker) -> threading.Event:
    """Registers a handler "h" that runs until the event is set, and returns how often its attempt was run."""
    release = threading.Event()
    calls: list[str] = []

    @worker.handler("h")
    def hold(ctx: Context, payload: Any) -> int:
        calls.append(ctx.attempt_id)
        release.wait(10)
        return calls.count(ctx.attempt_id)

    return release
