"""Long and bulky requests of a client do not hold up its short ones."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from orbit_sdk import AsyncOrbitClient, BatchItem, OrbitClient
from tests.sdk.fake_api import OTHER, QUEUE, TASK, a_task, accepted_object, failure, success, task_object
from tests.support.waiting import eventually

CALLERS = 120


@pytest.fixture(params=["blocking", "async"])
def start(request, api):
    """Calls a method of one shared client in the background, and returns its future."""
    api.socket.listen(2 * CALLERS)
    if request.param == "blocking":
        with OrbitClient(api.url, "token") as client, ThreadPoolExecutor(CALLERS + 1) as threads:
            yield lambda name, *args, **kwargs: threads.submit(getattr(client, name), *args, **kwargs)
        return
    client, loop = AsyncOrbitClient(api.url, "token"), asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()

    def start(name, *args, **kwargs):
        return asyncio.run_coroutine_threadsafe(getattr(client, name)(*args, **kwargs), loop)

    yield start
    start("close").result()
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


@pytest.mark.parametrize("traffic", ["waits", "batches"])
def test_a_submission_and_a_short_wait_overtake(api, start, traffic):
    released, held = threading.Event(), []

    def answer(seen):
        if seen.path == "/v1/tasks":
            return success(accepted_object(), 201)
        if seen.path.endswith(OTHER):
            return success({"task": task_object(task_id=OTHER, state="SUCCEEDED" if seen.query else "RUNNING")})
        if ("wait_ms", "0") not in seen.query:
            held.append(seen)
            released.wait()
        return failure(404, "NOT_FOUND")

    api.always = answer
    if traffic == "waits":
        slow = [start("get_task", TASK, wait_ms=30_000, revision="1") for _ in range(CALLERS)]
    else:
        slow = [start("submit_tasks", [BatchItem("key", a_task(QUEUE))]) for _ in range(CALLERS)]
    try:
        eventually(lambda: len(held) >= (100 if traffic == "waits" else 20))
        assert start("submit_task", "key", a_task(QUEUE)).result(10).task_id == TASK
        assert start("wait_task", OTHER).result(10).state == "SUCCEEDED"
        assert len(held) <= 100
    finally:
        released.set()
        codes = {future.exception(60).code for future in slow}
    assert codes == {"NOT_FOUND"}
