"""The WebSocket that is read and written in callbacks, against the library's own server."""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar

import pytest
from websockets.asyncio.client import connect
from websockets.asyncio.server import ServerConnection, serve
from websockets.exceptions import ConnectionClosed

from orbit_sdk.worker.direct_socket import DirectSocket
from orbit_sdk.worker.session.messages import ProtocolViolation


def run(program: Callable[[DirectSocket, ServerConnection], Awaitable[None]]) -> None:
    async def main() -> None:
        accepted: asyncio.Queue[ServerConnection] = asyncio.Queue()

        async def accept(peer: ServerConnection) -> None:
            accepted.put_nowait(peer)
            await peer.wait_closed()

        async with serve(accept, "127.0.0.1", 0, compression=None) as server:
            url = f"ws://127.0.0.1:{next(iter(server.sockets)).getsockname()[1]}"
            async with connect(url, create_connection=DirectSocket, proxy=None) as socket:
                assert isinstance(socket, DirectSocket)
                await program(socket, await accepted.get())

    asyncio.run(asyncio.wait_for(main(), 30))


def reading(socket: DirectSocket, messages: list[str]) -> Callable[[], bool]:
    def step() -> bool:
        messages.extend(iter(socket.next_message, None))
        return False

    return step


def test_whole_messages_arrive_in_order_before_the_close() -> None:
    async def program(socket: DirectSocket, peer: ServerConnection) -> None:
        await peer.send(["é".encode()[:1], "é".encode()[1:]], text=True)
        await (await peer.ping())
        await peer.send("second")
        await peer.close(4409)

        messages: list[str] = []
        with pytest.raises(ConnectionClosed, match="4409"):
            await socket.serve(reading(socket, messages))
        assert messages == ["é", "second"]

    run(program)


@pytest.mark.parametrize("is_text", [False, True])
def test_anything_but_valid_text_is_a_violation(is_text: bool) -> None:
    async def program(socket: DirectSocket, peer: ServerConnection) -> None:
        await peer.send(b"\xff", text=is_text)

        with pytest.raises(ProtocolViolation):
            await socket.serve(reading(socket, []))

    run(program)


def test_writing_continues_when_a_full_buffer_has_room() -> None:
    async def program(socket: DirectSocket, peer: ServerConnection) -> None:
        messages = [f"{number:500000}" for number in range(40)]
        socket.write(messages)
        assert socket.blocked_since is not None

        writable = asyncio.create_task(socket.serve(lambda: socket.is_writable))
        assert [await peer.recv() for _ in messages] == messages
        await writable

    run(program)


def test_a_step_does_not_see_the_variables_of_its_caller() -> None:
    variable = ContextVar("variable", default="link")
    seen: list[str] = []

    def step() -> bool:
        seen.append(variable.get())
        return len(seen) == 2

    async def program(socket: DirectSocket, peer: ServerConnection) -> None:
        serving = asyncio.create_task(socket.serve(step))
        await asyncio.sleep(0)
        with variable.set("handler"):
            socket.advance()
        await serving

    run(program)

    assert seen == ["link", "link"]
