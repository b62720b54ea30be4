"""The connector and the link, without a runtime or handlers."""

import asyncio
from collections.abc import Callable
from unittest.mock import AsyncMock, Mock

import pytest

from orbit_sdk.credentials import Credentials
from orbit_sdk.worker.connecting import (
    PROTOCOL_ERROR,
    VIOLATIONS_MAX,
    ConnectionFailure,
    Connector,
    Link,
    WorkerRefused,
)
from orbit_sdk.worker.session.connection import SILENCE_SECONDS_MAX
from orbit_sdk.worker.session.lease_clock import elapsed
from orbit_sdk.worker.session.messages import Profile
from orbit_sdk.worker.session.protocol import WorkerProtocol
from tests.sdk.fake_node import QUEUE, FakeNode, welcome

FIRST, SECOND = "http://first.invalid", "http://second.invalid"
LOST, VIOLATION = ConnectionFailure("lost"), ConnectionFailure("bad frame", PROTOCOL_ERROR)


class Recorded:
    """A connector, with the events and changes of address that it reported."""

    def __init__(self, *urls: str) -> None:
        self.events: list[str] = []
        self.new_urls: list[str] = []
        self.protocol = WorkerProtocol(Profile("w", 1, 1, [QUEUE], [("h", "v1")]), Mock())
        self.connector = Connector(
            self.protocol,
            Credentials(url=urls[0], token="orbit_test_token"),
            find_nodes=lambda: urls,
            on_credentials=lambda credentials: self.new_urls.append(credentials.url),
            log_event=lambda event, **fields: self.events.append(event),
        )


@pytest.mark.parametrize("code", [400, 401, 403, 4401, 4403])
def test_a_refusal_is_final(code: int) -> None:
    with pytest.raises(WorkerRefused, match="not allowed"):
        Recorded(FIRST).connector.on_failure(ConnectionFailure("not allowed", code))


def test_each_outage_is_logged_once() -> None:
    recorded = Recorded(FIRST)
    for _ in range(2):
        recorded.connector.on_failure(LOST)
        recorded.connector.on_failure(LOST)
        recorded.connector.on_welcome()

    assert recorded.events == ["unreachable", "unreachable"]


def test_only_consecutive_protocol_errors_are_final() -> None:
    recorded = Recorded(FIRST)
    recorded.protocol.connected(0)
    recorded.protocol.receive(welcome(), 0)
    tolerated = [VIOLATION] * (VIOLATIONS_MAX - 1)
    for failure in (*tolerated, LOST, *tolerated):
        recorded.connector.on_failure(failure)

    with pytest.raises(WorkerRefused):
        recorded.connector.on_failure(VIOLATION)


def test_listed_nodes_are_tried_in_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("orbit_sdk.worker.connecting.open_websocket", AsyncMock(side_effect=OSError))
    recorded = Recorded(FIRST, SECOND)
    for _ in range(3):
        with pytest.raises(ConnectionFailure):
            asyncio.run(recorded.connector.open())
        asyncio.run(recorded.connector.choose_node())

    assert recorded.new_urls == [SECOND, FIRST]


@pytest.mark.parametrize(
    "interrupt",
    [Link.reconnect, lambda link: link.abort_if_dead(elapsed() + SILENCE_SECONDS_MAX + 1)],
    ids=["on request", "after silence"],
)
def test_a_link_reconnects_until_it_exits(node: FakeNode, interrupt: Callable[[Link], None]) -> None:
    recorded = Recorded(node.url)

    async def run() -> None:
        welcomes = asyncio.Semaphore(0)
        link = Link(
            recorded.protocol, recorded.connector, on_welcome=welcomes.release, on_frame=Mock(), on_crash=Mock()
        )
        running = asyncio.create_task(link.run())
        await welcomes.acquire()
        interrupt(link)
        await welcomes.acquire()
        link.exit()
        await running

    asyncio.run(asyncio.wait_for(run(), 30))

    assert recorded.events == ["disconnected"]
