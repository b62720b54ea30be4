"""A client whose token is refused continues with the new token in its credentials file."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from orbit_sdk import (
    AsyncOrbitClient,
    ConnectionLost,
    Credentials,
    OrbitClient,
    PermissionDenied,
    RateLimited,
    Unauthenticated,
)
from orbit_sdk.client import base
from orbit_sdk.client.queue_names import make_missing_queues, with_queue_lookup
from orbit_sdk.client.transport import HttpTransport
from orbit_sdk.encoding.wire import Request, Response
from orbit_sdk.tasks.schedules import ScheduleSync, TaskPlan
from tests.sdk.fake_api import (
    OTHER,
    QUEUE,
    TASK,
    FakeApi,
    Reply,
    Seen,
    a_task,
    accepted_object,
    failure,
    queue_object,
    success,
    task_object,
)
from tests.support.sdk.credentials import write_file

Call = Callable[..., Any]


@pytest.fixture
def credentials(api: FakeApi, tmp_path: Path) -> Credentials:
    """Credentials with the token "old", for a server that accepts only "new"."""

    def answer(seen: Seen) -> Reply:
        if seen.headers["authorization"] != "Bearer new":
            return failure(401, "UNAUTHENTICATED")
        if seen.path == "/v1/queues":
            return success({"items": [queue_object(name="later", queue_id=OTHER)], "next_cursor": None})
        return success(accepted_object(), 201) if seen.method == "POST" else success({"task": task_object()})

    api.always = answer
    return Credentials.from_file(write_file(tmp_path, token="old"), url=api.url)


@pytest.fixture(params=["blocking", "async"])
def call(request: pytest.FixtureRequest, credentials: Credentials) -> Iterator[Call]:
    """Calls a method, given by name, of one client."""
    if request.param == "blocking":
        with OrbitClient.from_credentials(credentials) as client:
            yield lambda name, *args, **options: getattr(client, name)(*args, **options)
        return
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        awaited = AsyncOrbitClient.from_credentials(credentials)
        yield lambda name, *args, **options: runner.run(getattr(awaited, name)(*args, **options))
        runner.run(awaited.close())


def tokens(api: FakeApi) -> list[str]:
    return [seen.headers["authorization"].removeprefix("Bearer ") for seen in api.seen]


@pytest.mark.parametrize("refusal", [(401, "UNAUTHENTICATED"), (429, "RATE_LIMITED")])
def test_a_refused_request_is_sent_again_with_the_new_token(
    api: FakeApi, call: Call, tmp_path: Path, refusal: tuple[int, str]
) -> None:
    write_file(tmp_path, token="new")
    api.failure(*refusal)

    assert call("submit_task", "k", a_task()).task_id == TASK
    assert call("get_task", TASK).task_id == TASK

    assert tokens(api) == ["old", "new", "new"]
    assert (api.seen[1].body, api.seen[1].headers["idempotency-key"]) == (api.seen[0].body, "k")


def test_a_refusal_is_raised_while_the_file_has_no_other_token(api: FakeApi, call: Call) -> None:
    api.failure(429, "RATE_LIMITED")

    with pytest.raises(RateLimited):
        call("get_task", TASK)
    with pytest.raises(Unauthenticated):
        call("get_task", TASK)

    assert tokens(api) == ["old", "old"]


def test_each_new_token_is_tried_once(api: FakeApi, call: Call, tmp_path: Path) -> None:
    write_file(tmp_path, token="revoked")
    for _ in range(2):
        with pytest.raises(Unauthenticated):
            call("get_task", TASK)
    write_file(tmp_path, token="new")

    call("get_task", TASK)

    assert tokens(api) == ["old", "revoked", "revoked", "revoked", "new"]


def test_other_failures_are_not_sent_again(api: FakeApi, call: Call, tmp_path: Path) -> None:
    write_file(tmp_path, token="new")
    api.cut()
    api.failure(403, "PERMISSION_DENIED")

    for error in (ConnectionLost, PermissionDenied):
        with pytest.raises(error):
            call("submit_task", "k", a_task())

    assert tokens(api) == ["old", "old"]


def test_a_submission_with_an_unknown_outcome_keeps_its_key(api: FakeApi, call: Call, tmp_path: Path) -> None:
    write_file(tmp_path, token="new")
    api.cut()

    assert call("submit_task_until_known", "k", a_task(), deadline=600).task_id == TASK

    assert tokens(api) == ["old", "old", "new"]
    assert {seen.headers["idempotency-key"] for seen in api.seen} == {"k"}


def test_the_token_of_another_namespace_is_never_sent(
    api: FakeApi, call: Call, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = write_file(tmp_path, token="new", namespace_id=OTHER)

    with pytest.raises(Unauthenticated):
        call("submit_task", "k", a_task())

    assert tokens(api) == ["old"]
    assert f"{path} belongs to another namespace" in caplog.text


@pytest.mark.parametrize(("elapsed", "wait_ms"), [(12.0, "8000"), (21.0, "0")])
def test_a_long_poll_waits_only_for_the_rest_of_its_time(
    api: FakeApi, call: Call, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, elapsed: float, wait_ms: str
) -> None:
    monkeypatch.setattr(base, "time", SimpleNamespace(monotonic=lambda: elapsed if api.seen else 0.0))
    write_file(tmp_path, token="new")

    call("get_task", TASK, wait_ms=20_000, revision="1")

    assert dict(api.seen[1].query) == {"wait_ms": wait_ms, "revision": "1"}


def test_a_thread_that_is_refused_after_another_has_switched_also_succeeds(
    api: FakeApi, credentials: Credentials, tmp_path: Path
) -> None:
    arrived, switched = threading.Event(), threading.Event()

    def refuse_late(seen: Seen) -> Reply:
        arrived.set()
        switched.wait(60)
        return failure(401, "UNAUTHENTICATED")

    api.script.append(refuse_late)
    write_file(tmp_path, token="new")
    with OrbitClient.from_credentials(credentials, timeout=120) as client, ThreadPoolExecutor(1) as pool:
        late = pool.submit(client.get_task, TASK)
        assert arrived.wait(60)
        try:
            client.get_task(TASK)
        finally:
            switched.set()
        assert late.result().task_id == TASK

    assert tokens(api) == ["old", "old", "new", "new"]


def test_the_clients_credentials_follow_the_file_and_still_look_up_queues(
    credentials: Credentials, tmp_path: Path
) -> None:
    write_file(tmp_path, token="new", credential_id=OTHER, queues={})
    with OrbitClient.from_credentials(credentials) as client:
        make_missing_queues(client)
        client.get_task(TASK)

        assert (client.credentials.token, client.credentials.credential_id) == ("new", OTHER)
        assert [client.credentials.queue_id(name) for name in ("reports", "later")] == [QUEUE, OTHER]


def test_a_queue_lookup_uses_the_new_token(api: FakeApi, credentials: Credentials, tmp_path: Path) -> None:
    asking = with_queue_lookup(credentials)
    write_file(tmp_path, token="new")

    assert asking.queue_id("later") == OTHER
    assert tokens(api) == ["new"]


def test_a_schedule_sync_starts_with_the_new_token(api: FakeApi, credentials: Credentials, tmp_path: Path) -> None:
    stopping = threading.Event()

    def find() -> list[TaskPlan]:
        stopping.set()  # The sync that is in progress is the only one.
        return []

    sync = ScheduleSync(credentials, "shop", find)
    write_file(tmp_path, token="new")

    sync.run(stopping)

    assert set(tokens(api)) == {"new"}


def test_a_transport_that_wraps_the_default_one_sends_the_new_token_and_cannot_log_it(
    api: FakeApi, credentials: Credentials, tmp_path: Path
) -> None:
    logged = []

    class Logging(HttpTransport):
        def send(self, request: Request, *, timeout: float) -> Response:
            logged.append(repr(request))
            return super().send(request, timeout=timeout)

    write_file(tmp_path, token="new")
    with OrbitClient.from_credentials(credentials, transport=Logging(credentials)) as client:
        client.get_task(TASK)

    assert tokens(api) == ["old", "new"]
    assert logged[0] == logged[1]


def test_a_transport_that_ignores_the_requests_token_works_with_its_own(api: FakeApi, credentials: Credentials) -> None:
    class OwnToken(HttpTransport):
        def send(self, request: Request, *, timeout: float) -> Response:
            copy = Request(request.method, request.path, request.query, request.headers, request.body, 0.0)
            return super().send(copy, timeout=timeout)

    with OrbitClient.from_credentials(credentials, transport=OwnToken(Credentials(api.url, "new"))) as client:
        assert client.submit_task("k", a_task()).task_id == TASK

    assert tokens(api) == ["new"]
