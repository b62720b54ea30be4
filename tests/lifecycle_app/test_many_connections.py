"""A gateway with five hundred connections, most of them hostile: memory stays bounded, the honest are answered."""

import contextlib
import socket
import struct
from pathlib import Path

import pytest

from lifecycle_app.limits import FRAME_BYTES_MAX, PARTIAL_FRAMES_BYTES_MAX
from tests.lifecycle_app.peers import greeting
from tests.lifecycle_app.world import World
from tests.support.server import ServerProcess
from tests.support.waiting import eventually

STRANGERS, HALF_FRAMES, SLOW_READERS, HONEST = 200, 150, 100, 50
MIB = 1024 * 1024


def resident_bytes(orbit: ServerProcess) -> int:
    assert orbit.process is not None
    status = Path(f"/proc/{orbit.process.pid}/status").read_text()
    return next(int(line.split()[1]) for line in status.splitlines() if line.startswith("VmRSS")) * 1024


def connected(world: World) -> int:
    return int(world.outside.rows("SELECT COUNT(*) FROM orbit_storage_node WHERE connection_id IS NOT NULL")[0][0])


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_five_hundred_connections_most_of_them_hostile(world: World):
    orbit = world.start()
    before = resident_bytes(orbit)
    with contextlib.ExitStack() as open_sockets:

        def peer(data: bytes) -> socket.socket:
            one = socket.socket()
            one.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            open_sockets.enter_context(one)
            one.connect(("127.0.0.1", world.node_port))
            with contextlib.suppress(OSError):  # whoever held the most was cut meanwhile
                one.sendall(data)
            return one

        half = struct.pack(">BI", 12, FRAME_BYTES_MAX) + b" " * (FRAME_BYTES_MAX - 1)
        for number in range(STRANGERS):
            peer(greeting(f"stranger {number}", "orbit_nonsense")[:20])
        for number in range(SLOW_READERS):
            peer(greeting(f"slow {number}", world.credentials.token))  # reads nothing, whatever it is told
        for number in range(HALF_FRAMES):
            peer(greeting(f"half {number}", world.credentials.token) + half)
        honest = [world.storage_node(f"honest {number}") for number in range(HONEST)]
        for gid in range(1, 21):
            world.created(gid)
        for node in honest:
            node.assert_served()
        eventually(lambda: connected(world) >= SLOW_READERS + HONEST)
        # Half frames have one bound for all of them; a connection by itself costs little.
        grown = resident_bytes(orbit) - before
        assert grown < 2 * PARTIAL_FRAMES_BYTES_MAX + 500 * MIB // 8, f"{grown // MIB} MiB"
        assert not any(node.seen("closed") for node in honest)
    for node in honest:
        node.disconnect()
    eventually(lambda: connected(world) == 0)
    after = world.storage_node("after")
    world.created(21)
    after.command(21)
    world.assert_sound()
