"""Subscribers of `/v1/events/connect` on a real server."""

import asyncio
import json
import secrets
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
from websockets.exceptions import ConnectionClosed, InvalidStatus

from orbit_sdk import AsyncOrbitClient, ConnectionLost, InvalidArgument, InvalidRequest, OrbitClient, Unauthenticated
from tests.support.api import Api
from tests.support.programs import program_source
from tests.support.server import ROOT, Credentials, bootstrap
from tests.support.serving.subscribers import receive, subscribe

pytestmark = pytest.mark.each_engine


def issue(orbit_server, name: str) -> Credentials:
    url = orbit_server.site.database_url
    return bootstrap(url, application=name, namespace="n", policy="STRICT", more=("--queue", "work"))


@pytest.fixture
def name() -> str:
    return f"subscriber-{secrets.token_hex(4)}"


@pytest.fixture
def own(orbit_server, name) -> Credentials:
    return issue(orbit_server, name)


@pytest.fixture
def api(orbit_server, own) -> Iterator[Api]:
    with Api(orbit_server.url, own.token) as caller:
        yield caller


@pytest.fixture
def submit(api, own):
    return lambda **fields: api.submit(own.queues["work"], **fields).expect(201).data["task"]["task_id"]


def revoke(orbit_server, credentials: Credentials) -> None:
    orbit_server.command("orbit_credential", "revoke", credentials.members["credential_id"])


@pytest.mark.smoke
def test_a_subscriber_gets_the_feed_and_resumes_from_a_cursor(orbit_server, own, api, submit):
    submit()
    with subscribe(orbit_server.server, own.token) as websocket:
        stored, heartbeat = receive(websocket), receive(websocket, "heartbeat")
        submit()
        pushed = receive(websocket)

    assert [stored, pushed] == api.get("/v1/events").data["items"]
    for cursor in (stored["cursor"], heartbeat["cursor"]):
        with subscribe(orbit_server.server, own.token, f"after={cursor}") as websocket:
            assert receive(websocket) == pushed


def test_a_subscriber_can_start_now(orbit_server, own, submit):
    submit()
    with subscribe(orbit_server.server, own.token, "after=now") as websocket:
        task_id = submit()
        assert receive(websocket)["task_id"] == task_id


@pytest.mark.parametrize("method", ["follow_events", "subscribe_events"])
def test_a_listener_from_now_gets_the_events_from_before_its_loop(orbit_server, own, submit, method):
    submit()
    with OrbitClient(orbit_server.url, own.token) as client:
        events = getattr(client, method)(after="now")
        first = submit()
        with ThreadPoolExecutor(1) as pool:
            listening = pool.submit(next, events)
            while not wait([listening], timeout=1).done:  # A listener that has missed `first` must not wait forever.
                submit()

    assert listening.result().task_id == first


@pytest.mark.parametrize("method", ["follow_events", "subscribe_events"])
def test_an_async_listener_from_now_gets_the_events_from_before_its_loop(orbit_server, own, submit, method):
    async def listen():
        async with AsyncOrbitClient(orbit_server.url, own.token) as client:
            events = getattr(client, method)(after="now")
            first = submit()
            async with asyncio.timeout(10):
                while (await anext(events)).task_id != first:  # An event from a moment before the call may come too.
                    pass

    asyncio.run(listen())


def test_a_long_poll_from_now_gets_the_event_that_ends_its_wait(orbit_server, own, submit):
    old = submit()
    with OrbitClient(orbit_server.url, own.token) as client, ThreadPoolExecutor(1) as pool:
        polling = pool.submit(client.events, after="now", wait_ms=20_000)
        new = []
        while not wait([polling], timeout=0.3).done:
            new.append(submit())

    assert polling.result().items[0].task_id in set(new) - {old}


def test_a_subscriber_can_decline_task_events(orbit_server, own, submit):
    submit(priority=1)
    with OrbitClient(orbit_server.url, own.token) as client:
        depths = client.subscribe_events(depth=["work"], events=False)
        assert next(depths).backlog_by_priority == {1: 1}
        submit(priority=2)
        while next(depths).backlog_by_priority != {2: 1, 1: 1}:
            pass


def test_depths_are_by_priority_and_a_second_apart(orbit_server, own, submit):
    began = time.monotonic()
    with subscribe(orbit_server.server, own.token, "depth=work") as websocket:
        depths = [receive(websocket, "queue.depth")]
        submit(priority=5, delay_ms=3_600_000)
        for priority in (9, -3, -3):
            submit(priority=priority)
        while depths[-1]["backlog_by_priority"] != {"9": 1, "-3": 2}:
            depths.append(receive(websocket, "queue.depth"))

    assert time.monotonic() - began >= len(depths) - 1
    assert depths[0]["backlog_by_priority"] == {}
    assert list(depths[-1]["oldest_waiting_ms_by_priority"]) == ["9", "-3"]


def test_a_bad_handshake_is_refused_with_its_reason(orbit_server, own, foreign_api):
    for token, query, options, status, reason in [
        ("", "", {}, 401, "bearer token"),
        ("wrong", "", {}, 401, "bearer token"),
        (own.token, "", {"origin": "https://example.com"}, 403, "Origin"),
        (own.token, "after=" + foreign_api.get("/v1/events").data["next_cursor"], {}, 400, "after: is not a valid"),
        (own.token, "operations=1", {}, 400, "operations: must be true or false"),
        (own.token, "events=no", {}, 400, "events: must be true or false"),
        (own.token, "after=-20001", {}, 400, "after: must be a cursor, now, or from -20000 to -1"),
        (own.token, "limit=1", {}, 400, "limit: is not a known"),
        (own.token, "depth=absent", {}, 400, "depth: absent is not a queue of this namespace"),
        (own.token, "depth=" + foreign_api.make_queue()["queue_id"], {}, 400, "is not a queue of this namespace"),
        (own.token, "&".join(f"depth={number:032}" for number in range(51)), {}, 400, "depth: must have at most 50"),
    ]:
        with pytest.raises(InvalidStatus) as refused:
            subscribe(orbit_server.server, token, query, **options)
        assert refused.value.response.status_code == status, query
        assert reason in json.loads(refused.value.response.body)["error"]["message"]


def test_a_message_from_the_subscriber_ends_the_connection(orbit_server, own):
    with subscribe(orbit_server.server, own.token) as websocket:
        websocket.send("{}")
        with pytest.raises(ConnectionClosed, match="4400"):
            receive(websocket)


def test_a_revoked_credential_gets_no_further_event(orbit_server, name, submit):
    reader = issue(orbit_server, name)
    with subscribe(orbit_server.server, reader.token) as websocket:
        receive(websocket, "heartbeat")
        revoke(orbit_server, reader)
        submit()
        with pytest.raises(ConnectionClosed, match="4401"):
            receive(websocket)


def test_the_client_follows_a_rotation_and_reports_a_revocation(orbit_server, name, submit):
    old, new = issue(orbit_server, name), issue(orbit_server, name)
    with OrbitClient.from_credentials_file(old.path, url=orbit_server.url) as client:
        events = client.subscribe_events()
        assert submit() == next(events).task_id
        shutil.copy(new.path, old.path)
        revoke(orbit_server, old)
        assert submit() == next(events).task_id
        revoke(orbit_server, new)
        submit()
        with pytest.raises(Unauthenticated):
            next(events)


def test_the_client_reports_bad_arguments_and_its_closing(orbit_server, own, submit):
    with OrbitClient(orbit_server.url, own.token) as client:
        with pytest.raises(InvalidRequest, match="depth: must be a list"):
            client.subscribe_events(depth="work")
        with pytest.raises(InvalidArgument, match="is not a queue"):
            next(client.subscribe_events(depth=["0" * 32]))
        events = client.subscribe_events(depth=["work"])
        assert next(events).backlog_by_priority == {}
    with pytest.raises(ConnectionLost, match="the client was closed"):
        next(events)


def test_the_async_client_gets_events_and_depths(orbit_server, own, submit):
    async def first_two():
        async with AsyncOrbitClient(orbit_server.url, own.token) as client:
            events = client.subscribe_events(depth=["work"])
            return await anext(events), await anext(events)

    task_id = submit(priority=9)
    event, depth = asyncio.run(first_two())

    assert (event.task_id, depth.backlog_by_priority) == (task_id, {9: 1})


OPEN_AT_EXIT = program_source(__file__, "subscriptions_open_at_exit")


@pytest.mark.slow
def test_a_program_can_exit_with_an_open_subscription(orbit_server, own, submit):
    task_id = submit()
    environ = {"ORBIT_URL": orbit_server.url, "ORBIT_TOKEN": own.token, "PYTHONPATH": str(ROOT / "sdk")}

    done = subprocess.run([sys.executable, "-c", OPEN_AT_EXIT], env=environ, capture_output=True, text=True, timeout=30)

    assert (done.returncode, done.stdout, done.stderr) == (0, f"{task_id} {task_id}\n", "")
