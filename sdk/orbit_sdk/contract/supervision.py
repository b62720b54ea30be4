"""Starts, watches and stops supervised processes, and decides when to restart one.

A supervised process, or *child*, has a socket to its supervisor, the *link*. It stops when the link closes, so it also
ends with a supervisor that is killed. A child that sends no signs of life is *silent*.
"""

import socket
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

RESTART_SECONDS_MAX = 30.0


class Child(subprocess.Popen[bytes]):
    """Creating it starts the process, or raises OSError. `options` must pass on the other end of `link`."""

    def __init__(self, command: Sequence[str], link: socket.socket, **options: Any) -> None:
        super().__init__(command, **options)
        self.link = link
        self.silent_seconds = 0.0  # since its last sign of life, or else since its start
        self.started_at = self._counted_at = time.monotonic()

    def count_silence(self, gap_seconds_max: float) -> None:
        """Add the time since the last count. A longer gap means that the supervisor was frozen too, as by `docker
        pause` or a suspended machine, which must not get the child killed.
        """
        now = time.monotonic()
        self.silent_seconds += min(now - self._counted_at, gap_seconds_max)
        self._counted_at = now

    def end_silence(self) -> None:
        self.silent_seconds = 0.0
        self._counted_at = time.monotonic()

    def ask_to_stop(self) -> None:
        with suppress(OSError):  # macOS raises it if the child has closed its end.
            self.link.shutdown(socket.SHUT_WR)

    def wait_or_kill(self, seconds_max: float | None) -> int:
        try:
            return self.wait(seconds_max)
        except subprocess.TimeoutExpired:
            self.kill()
            return self.wait()


@contextmanager
def socket_to_child(kind: socket.SocketKind = socket.SOCK_STREAM) -> Iterator[tuple[socket.socket, int]]:
    """Yield the supervisor's end, and the descriptor for a child that the block starts.

    The supervisor's end stays open after the block, unless that raises.
    """
    ours, theirs = socket.socketpair(type=kind)
    with theirs:
        try:
            yield ours, theirs.fileno()
        except BaseException:
            ours.close()
            raise


@dataclass
class Backoff:
    """The delay before a restart, which doubles with each failure. A run of `stable_seconds` resets it."""

    first_seconds: float = 0.5
    stable_seconds: float = 60.0
    restarts_stable_at_once: bool = False
    _seconds: float = 0.0

    def delay_after(self, ran_seconds: float) -> float:
        if ran_seconds >= self.stable_seconds:
            self.reset()
            if self.restarts_stable_at_once:
                return 0.0
        self._seconds = min(max(2 * self._seconds, self.first_seconds), RESTART_SECONDS_MAX)
        return self._seconds

    def reset(self) -> None:
        self._seconds = 0.0


def describe_exit(status: int) -> str:
    return f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"
