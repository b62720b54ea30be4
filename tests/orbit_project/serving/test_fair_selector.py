"""Turns at the event loop: whose sockets are read next when many are ready at once."""

import selectors
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from orbit_project.serving.server_limits import SOCKETS_PER_TURN
from orbit_project.serving.sockets.event_loop import FairSelector
from tasks_app.runtime.overload import Load
from tests.orbit_project.serving.conftest import TinyNode, head
from tests.support.serving.raw_websockets import handshake
from tests.support.waiting import eventually


@pytest.fixture
def selector() -> Iterator[FairSelector]:
    with FairSelector() as selector:
        yield selector


@pytest.fixture
def ready_socket(selector: FairSelector) -> Iterator[Callable[..., int]]:
    """Makes a socket with something to read, of a caller or of nobody; its descriptor."""
    with ExitStack() as sockets:

        def make(caller: str | None = None) -> int:
            ours, theirs = map(sockets.enter_context, socket.socketpair())
            theirs.send(b"x")
            selector.register(ours, selectors.EVENT_READ)
            if caller is not None:
                selector.callers[ours.fileno()] = caller
            return ours.fileno()

        yield make


def turn(selector: FairSelector) -> list[int]:
    return [key.fd for key, _events in selector.select(0)]


def test_callers_take_turns_however_many_of_their_sockets_are_ready(
    selector: FairSelector, ready_socket: Callable[..., int]
) -> None:
    flood = {ready_socket("flood") for _ in range(10 * SOCKETS_PER_TURN)}
    quiet = {ready_socket("quiet"), ready_socket("quiet"), ready_socket("another"), ready_socket()}
    first = turn(selector)
    assert len(first) == SOCKETS_PER_TURN
    assert quiet < set(first)
    assert set(first) - quiet < flood


def test_turns_are_shorter_in_overload_and_still_go_around_all_callers(
    selector: FairSelector, ready_socket: Callable[..., int]
) -> None:
    selector.load = Load(is_heavy=True)
    *_, quiet = (ready_socket(caller) for caller in [*"abcde" * 10, "quiet"])
    read = [one for _ in range(20) for one in turn(selector)]
    assert (len(read), read.count(quiet)) == (60, 10)


def test_a_socket_that_is_always_ready_hides_no_other(selector: FairSelector, ready_socket: Callable[..., int]) -> None:
    everybody = {ready_socket("one") for _ in range(3 * SOCKETS_PER_TURN)}
    assert {one for _ in range(3) for one in turn(selector)} == everybody  # nothing is read, so all stay ready


def test_a_connection_takes_the_turns_of_its_application(node: TinyNode) -> None:
    node.connect(head("GET /v1/echo", token="tenant-http")).read_reply()
    node.connect(handshake("/v1/socket", "Authorization: Bearer tenant-socket")).read_reply()
    eventually(lambda: {"tenant-http", "tenant-socket"} <= set(node.state("callers")))
    node.disconnect()
    eventually(lambda: node.state("callers") == ["127.0.0.1"])  # whoever asks for the state
