"""Async Django tasks share a lasting event loop, and those that block it still run side by side."""

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import httpx2
import pytest
from asgiref.sync import sync_to_async
from django.test import override_settings

from orbit_sdk import Context, Worker
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.worker.execution import handler_for
from orbit_sdk.testing import run_handler
from orbit_sdk.worker.running import lasting_loop
from tests.sdk.fake_node import QUEUE, running_node
from tests.support.waiting import eventually

Run = Callable[..., list[str | None]]
client = httpx2.AsyncClient(trust_env=False, timeout=60)
barrier = threading.Barrier(3)
blocking, released = threading.Event(), threading.Event()
left_behind: list[asyncio.Task[None]] = []


async def fetch(url: str) -> int:
    return (await client.get(url)).status_code


async def fetch_and_block(url: str) -> int:
    status = await fetch(url)
    time.sleep(0.3)  # noqa: ASYNC251
    return status


async def close_client() -> None:
    await client.aclose()


async def meet() -> None:
    barrier.wait(30)


async def meet_in_thread() -> None:
    await sync_to_async(barrier.wait)(30)


async def block() -> bool:
    blocking.set()
    return released.wait(30)


async def release() -> None:
    released.set()


async def leave_a_subtask() -> None:
    left_behind.append(asyncio.create_task(asyncio.sleep(600)))


class KeepAlive(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.send_response(204)
        self.end_headers()


@pytest.fixture
def run() -> Iterator[Run]:
    """Runs attempts of a task at the same time in a worker, and returns their results as JSON."""
    backends = {"async": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend"}}
    with override_settings(TASKS=backends), running_node() as node:
        worker = Worker(node.url, "orbit_test_token", queues=[QUEUE], concurrency=3)
        for one in (fetch, fetch_and_block, close_client, meet, meet_in_thread, block, release, leave_a_subtask):
            worker.handler(one.__name__)(handler_for(task(one, backend="async"), "async"))

        def run(function: Any, *args: str, times: int = 1) -> list[str | None]:
            payload = {"args": args, "kwargs": {}, "priority": 0}
            attempts = [node.submit(function.__name__, payload) for _ in range(times)]
            reports = [node.report_of(attempt) for attempt in attempts]
            assert {report.outcome for report in reports} == {"SUCCEEDED"}, reports
            return [report.result for report in reports]

        with worker:
            yield run


@pytest.mark.smoke
def test_tasks_share_a_module_level_client_even_if_they_block(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    with ThreadingHTTPServer(("127.0.0.1", 0), KeepAlive) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        try:
            results = run(fetch, url) + run(fetch, url, times=6)
            monkeypatch.setattr(lasting_loop, "BLOCKING_SECONDS", 0.05)
            results += run(fetch_and_block, url) + run(fetch_and_block, url, times=2)
            run(close_client)
        finally:
            server.shutdown()

    assert results == ["204"] * 10


def test_attempts_that_block_their_loop_run_at_the_same_time(run: Run, caplog: pytest.LogCaptureFixture) -> None:
    run(meet, times=3)

    eventually(lambda: "the task meet blocks its event loop" in caplog.text)


def test_another_task_starts_while_the_loop_stays_blocked(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lasting_loop, "WAIT_SECONDS_MAX", 0.1)
    with ThreadPoolExecutor(1) as thread:
        blocked = thread.submit(run, block)
        eventually(blocking.is_set)
        run(release)

    assert blocked.result() == ["true"]


def test_each_attempt_has_its_own_thread_for_synchronous_code(run: Run) -> None:
    run(meet_in_thread, times=3)

    assert not barrier.broken


def test_a_subtask_ends_with_its_attempt(run: Run) -> None:
    run(leave_a_subtask)

    assert left_behind.pop().cancelled()


def test_the_test_helpers_keep_their_loop_too() -> None:
    loops = set()

    async def handle(ctx: Context, payload: None) -> None:
        loops.add(asyncio.get_running_loop())

    run_handler(handle, None)
    run_handler(handle, None)

    assert len(loops) == 1
