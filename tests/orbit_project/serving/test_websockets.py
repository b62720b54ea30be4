"""WebSockets at the door: handshakes, frames, silence, slow readers."""

import socket
import struct

import pytest
from websockets.frames import Close, Frame, Opcode
from websockets.sync.client import connect

from tasks_app.limits import FRAME_BYTES_MAX
from tests.orbit_project.serving.conftest import StartNode, TinyNode, trickling
from tests.support.serving.raw_websockets import handshake, opened, read_close
from tests.support.waiting import eventually


def frame(payload: bytes, opcode: int = 1, *, final: bool = True, length: int | None = None) -> bytes:
    """A masked frame (with a mask of zeros). With `length` its header announces more than there is."""
    data = Frame(Opcode(opcode), payload.ljust(length or 0), fin=final).serialize(mask=False)
    header = data[: len(data) - (length or len(payload))]
    return bytes([header[0], header[1] | 0x80]) + header[2:] + b"\0\0\0\0" + payload


# -- Handshakes


@pytest.mark.parametrize(
    ("close_code", "status", "code"),
    [
        (4400, 400, "INVALID_ARGUMENT"),
        (4401, 401, "UNAUTHENTICATED"),
        (4403, 403, "PERMISSION_DENIED"),
        (4404, 404, "NOT_FOUND"),
        (4429, 503, "UNAVAILABLE"),
        (1012, 503, "UNAVAILABLE"),
        (4000, 403, "PERMISSION_DENIED"),
    ],
)
def test_close_before_accept_is_a_status_with_the_envelope(
    node: TinyNode, close_code: int, status: int, code: str
) -> None:
    reply = node.ask(handshake(f"/v1/deny/{close_code}"))
    reply.assert_refusal(status, code)
    assert (reply.header("WWW-Authenticate") or "").startswith("Bearer") == (status == 401)


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (handshake("/v1/echo").replace(b"Version: 13", b"Version: 12"), 400),
        (handshake("/v1/echo").replace(b"Connection: Upgrade\r\n", b""), 400),
        (handshake("/v1/echo").replace(b"GET", b"POST"), 405),
        (handshake("/v1/echo", "Origin: nonsense"), 400),
        (handshake("/v1/echo").replace(b"Sec-WebSocket-Key: ", b"Sec-WebSocket-Key: x"), 400),
    ],
)
def test_handshake_that_is_not_valid_is_refused_with_the_envelope(node: TinyNode, data: bytes, status: int) -> None:
    node.ask(data).assert_refusal(status, "INVALID_ARGUMENT")


def test_application_that_does_not_decide_is_503_after_the_handshake_time(start_node: StartNode) -> None:
    node = start_node(HANDSHAKE_SECONDS=1)
    assert node.ask(handshake("/v1/stuck")).status == 503


def test_application_that_fails_in_the_handshake_is_500(node: TinyNode) -> None:
    assert node.ask(handshake("/v1/fail")).status == 500


@pytest.mark.smoke
def test_subprotocol_is_agreed_on_and_compression_is_not(node: TinyNode) -> None:
    with connect(f"{node.ws_url}/v1/echo", subprotocols=["orbit.worker.v1"], compression="deflate") as websocket:  # type: ignore[list-item]
        assert websocket.subprotocol == "orbit.worker.v1"
        assert websocket.protocol.extensions == []
        websocket.send("hello")
        assert websocket.recv() == "hello"


def test_daphne_header_does_not_reach_the_application(node: TinyNode) -> None:
    headers = {"Daphne-Root-Path": "/x", "X-Good": "1"}
    with connect(f"{node.ws_url}/v1/headers", additional_headers=headers) as websocket:
        websocket.send("?")
        names = websocket.recv().split()
    assert "x-good" in names
    assert "daphne-root-path" not in names


# -- Frames


@pytest.mark.parametrize(("path", "limit"), [("/v1/echo", FRAME_BYTES_MAX), ("/v1/echo/wide", FRAME_BYTES_MAX + 5)])
def test_message_at_the_limit_of_its_path_passes_and_a_longer_one_is_1009_before_it_arrives(
    node: TinyNode, path: str, limit: int
) -> None:
    with connect(node.ws_url + path, max_size=None) as websocket:
        for message in ("x" * limit, b"x" * limit):
            websocket.send(message)
            assert websocket.recv() == message
    assert read_close(opened(node, path).send(frame(b"x", length=limit + 1))).code == 1009


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (frame(b"x" * 1024, final=False) + frame(b"x" * 1024, 0, final=False) * 1023 + frame(b"x", 0), 1009),
        (frame(b"\xff\xfe"), 1007),
        (b"\x81\x01x", 1002),
    ],
    ids=["too long in fragments", "text that is not UTF-8", "not masked"],
)
def test_message_that_breaks_the_protocol_ends_the_connection(node: TinyNode, data: bytes, code: int) -> None:
    assert read_close(opened(node, "/v1/echo").send(data)).code == code


@pytest.mark.parametrize("code", [1000, 1012, 4400, 4409, 4429])
def test_application_closes_with_any_code_and_reason(node: TinyNode, code: int) -> None:
    assert read_close(opened(node, f"/v1/close/{code}").send(frame(b"go"))) == Close(code, "asked")


def test_a_long_reason_is_cut_between_characters(node: TinyNode) -> None:
    assert read_close(opened(node, "/v1/close-at-length/4400").send(frame(b"go"))) == Close(4400, "é" * 61)


# -- Silence and pings (monotonic, by whole frames)


def test_silent_connection_is_closed_with_4408(start_node: StartNode) -> None:
    node = start_node(silence=1, TICK_SECONDS=0.1)
    connection = opened(node, "/v1/echo")
    assert read_close(connection).code == 4408
    assert connection.read_until_closed() == b""  # although it does not answer the close frame


def test_frame_that_trickles_in_is_no_sign_of_life(start_node: StartNode) -> None:
    node = start_node(silence=1, TICK_SECONDS=0.1)
    connection = opened(node, "/v1/echo").send(frame(b"x", length=100_000))
    with trickling(connection, b"x"):
        assert read_close(connection).code == 4408


def test_pongs_alone_keep_a_connection_open(start_node: StartNode) -> None:
    """The client library answers pings by itself; nothing else is sent for three silences."""
    node = start_node(silence=1, PING_SECONDS=0.3, TICK_SECONDS=0.1)
    with connect(f"{node.ws_url}/v1/echo") as websocket:
        with pytest.raises(TimeoutError):
            websocket.recv(timeout=3)
        websocket.send("still here")
        assert websocket.recv() == "still here"


# -- Slow readers (4 MiB or 5 s unsent)


def test_sender_waits_for_a_slow_reader_and_memory_stays_flat(node: TinyNode) -> None:
    before = node.state("rss_kib")
    opened(node, "/v1/flood/1000", receive_buffer=4096)  # 64 MiB
    eventually(lambda: node.state("rss_kib") > 0)
    assert node.state("rss_kib") - before < 10_000


def test_reader_that_stops_is_cut_after_the_time_for_unsent_data(start_node: StartNode) -> None:
    node = start_node(UNSENT_SECONDS_MAX=1, TICK_SECONDS=0.1)
    connection = opened(node, "/v1/flood/1000", receive_buffer=4096)
    node.await_line("the peer has not read its data for too long")
    assert len(connection.read_until_closed()) < 64 * 1024 * 1024


def test_reader_that_stops_is_cut_at_the_limit_of_unsent_bytes(start_node: StartNode) -> None:
    node = start_node(UNSENT_SECONDS_MAX=600)
    opened(node, "/v1/pour/200", receive_buffer=4096)  # 12.5 MiB from senders that do not wait
    node.await_line("too much unsent data")


def test_close_frame_that_exceeds_the_limit_of_unsent_bytes_cuts_quietly(start_node: StartNode) -> None:
    node = start_node(UNSENT_BYTES_MAX=0, HANDSHAKE_SECONDS=600)
    node.connect(handshake("/v1/brim"))
    node.await_line("too much unsent data")
    node.terminate()
    assert node.process.wait(30) == 0
    assert "internal server error" not in node.log


def test_steady_reader_gets_everything_however_much_it_is(node: TinyNode) -> None:
    with connect(f"{node.ws_url}/v1/flood/300", max_size=None) as websocket:
        assert sum(len(websocket.recv()) for _ in range(300)) == 300 * 65536


@pytest.mark.parametrize(("count", "size"), [(300, 65536), (64, FRAME_BYTES_MAX)])
def test_reading_stops_while_the_application_does_not_take_the_frames(node: TinyNode, count: int, size: int) -> None:
    """The queue to the application has no bound of its own. Bytes count as well as frames: 64 could be 64 MiB."""
    before = node.state("rss_kib")
    connection, data = opened(node, "/v1/lazy/30"), frame(b"x" * size)
    connection.socket.settimeout(1)
    with pytest.raises(TimeoutError):
        for _ in range(count):
            connection.send(data)
    assert node.state("rss_kib") - before < 20_000


def test_reading_continues_when_the_application_has_caught_up(node: TinyNode) -> None:
    with connect(f"{node.ws_url}/v1/lazy/0.5", max_size=None) as websocket:
        for number in range(500):
            websocket.send(str(number))
        assert [websocket.recv() for _ in range(500)] == [str(number) for number in range(500)]


def test_closed_socket_ends_its_application_quietly(node: TinyNode) -> None:
    before = len(node.log)
    opened(node, "/v1/flood/1000", receive_buffer=4096).close()
    assert node.get("/v1/echo").status == 200
    assert "failed" not in node.log[before:]


def test_peer_that_vanishes_while_written_to_does_not_fail_the_application(node: TinyNode) -> None:
    before = len(node.log)
    connection = opened(node, "/v1/echo").send(frame(b"x" * 60_000) * 50)
    connection.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # a reset, no goodbye
    connection.close()
    assert node.get("/v1/echo").status == 200
    assert "failed" not in node.log[before:]
