"""Which requests a client repeats when a restart interrupts them."""

import asyncio
import time
from contextlib import suppress

import pytest

from orbit_sdk import App, AsyncOrbitClient, NotFound, OrbitClient, Unavailable
from orbit_sdk.app.handles import FoundHandle
from orbit_sdk.cli.root import run
from orbit_sdk.client import restarts, slot_waits
from tests.sdk.fake_api import TASK, failure, success, task_object

INTERRUPTIONS = {
    "stopping server": lambda api: api.failure(503, "UNAVAILABLE"),
    "proxy": lambda api: api.raw(502, b"Bad Gateway", {"Content-Type": "text/html"}),
    "closed connection": lambda api: api.cut(),
}


@pytest.fixture(params=INTERRUPTIONS)
def interrupt(request, api):
    api.always = lambda seen: success({"task": task_object()})
    return lambda: INTERRUPTIONS[request.param](api)


def test_a_handle_repeats_the_same_request(api, client, interrupt):
    handle = FoundHandle(App(client=client), TASK)

    interrupt()
    assert handle.state == "READY"
    interrupt()
    handle.signal("go", 1)
    assert api.seen[-1] == api.seen[-2]
    interrupt()
    handle.cancel()
    assert api.seen[-1] == api.seen[-2]


def test_the_async_client_and_the_command_retry(api, interrupt, no_orbit, monkeypatch):
    async def cancel():
        async with AsyncOrbitClient(api.url, "token") as client:
            return await client.cancel_task_tree(TASK)

    interrupt()
    assert asyncio.run(cancel()).task_id == TASK
    monkeypatch.setenv("ORBIT_URL", api.url)
    monkeypatch.setenv("ORBIT_TOKEN", "token")
    interrupt()
    assert run(["--json", "task", "show", TASK]) == 0


def test_the_retries_end_at_the_timeout(api):
    api.always = lambda seen: failure(503, "UNAVAILABLE")

    with OrbitClient(api.url, "token", timeout=1) as client, pytest.raises(Unavailable):
        client.get_task(TASK)

    assert len(api.seen) > 1


def test_a_request_whose_repeat_would_have_another_result_is_sent_once(api, client):
    api.always = lambda seen: failure(503, "UNAVAILABLE")

    for request in (lambda: client.create_queue("new"), lambda: client.cancel_tasks(all_tasks=True)):
        with pytest.raises(Unavailable):
            request()

    assert len(api.seen) == 2


def requests_of_a_failed_read(api):
    """Read with a new client, as a view may, and return the number of requests that it sent."""
    api.seen.clear()
    with OrbitClient(api.url, "token", timeout=1) as client, pytest.raises(Unavailable):
        client.get_task(TASK)
    return len(api.seen)


def test_a_request_is_retried_although_the_one_before_it_has_given_up(api):
    api.always = lambda seen: failure(503, "UNAVAILABLE")
    requests_of_a_failed_read(api)
    api.always = lambda seen: success({"task": task_object()})
    api.failure(503, "UNAVAILABLE")

    with OrbitClient(api.url, "token", timeout=1) as client:
        assert client.get_task(TASK).task_id == TASK


@pytest.fixture
def long_outage(monkeypatch):
    """Make the retries of one `requests_of_a_failed_read` count as a long outage."""
    monkeypatch.setattr(restarts, "LONG_OUTAGE_SECONDS", 0.9)


@pytest.mark.parametrize("answer", [success({"task": task_object()}), failure(404, "NOT_FOUND")], ids=["200", "404"])
def test_in_a_long_outage_requests_fail_at_once_until_the_server_answers(api, client, answer, long_outage):
    api.always = lambda seen: failure(503, "UNAVAILABLE")
    assert requests_of_a_failed_read(api) > 1

    assert requests_of_a_failed_read(api) == 1

    api.always = lambda seen: answer
    with suppress(NotFound):
        client.get_task(TASK)
    api.always = lambda seen: failure(503, "UNAVAILABLE")
    assert requests_of_a_failed_read(api) > 1


def test_the_async_client_shares_an_outage_with_the_blocking_one(api, long_outage):
    async def read():
        async with AsyncOrbitClient(api.url, "token", timeout=1) as client:
            return await client.get_task(TASK)

    api.always = lambda seen: failure(503, "UNAVAILABLE")
    requests_of_a_failed_read(api)
    api.seen.clear()
    with pytest.raises(Unavailable):
        asyncio.run(read())
    assert len(api.seen) == 1

    api.always = lambda seen: success({"task": task_object()})
    asyncio.run(read())
    api.always = lambda seen: failure(503, "UNAVAILABLE")
    assert requests_of_a_failed_read(api) > 1


def test_a_task_retries_during_a_known_outage(api, monkeypatch, long_outage):
    api.always = lambda seen: failure(503, "UNAVAILABLE")
    requests_of_a_failed_read(api)
    monkeypatch.setattr(slot_waits, "is_in_task", lambda: True)

    assert requests_of_a_failed_read(api) > 1


def test_an_outage_that_no_request_has_seen_for_long_is_forgotten(api, monkeypatch, long_outage):
    api.always = lambda seen: failure(503, "UNAVAILABLE")
    requests_of_a_failed_read(api)
    monotonic = time.monotonic
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + restarts.FORGET_SECONDS)

    assert requests_of_a_failed_read(api) > 1
