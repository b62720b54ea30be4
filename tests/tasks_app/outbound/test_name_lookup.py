"""The look-up of a name is inside the deadline of a call, and whoever is not found was sent nothing."""

import contextlib
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from lifecycle_app.upstream import HttpUpstream, Prepared, SubmitResult
from tasks_app import outbound
from tasks_app.errors import UpstreamFailed
from tasks_app.limits import NAME_LOOKUPS_MAX
from tasks_app.outbound import CallFault, CallResult, call_once
from tests.support.lifecycle.raw_upstream import Answering, answer_of
from tests.support.programs import program_source
from tests.support.waiting import eventually

NAME = "upstream.example"
REPOSITORY = Path(__file__).parents[3]
SILENT_NAME_SERVER = program_source(__file__, "name_lookup_silent_name_server")


def call(url: str, timeout_ms: int = 300) -> CallResult:
    return call_once("POST", url, timeout_ms=timeout_ms, body_bytes_max=1000)


def look_ups() -> int:
    return sum(thread.name == "orbit-look-up" for thread in threading.enumerate())


class Resolver:
    """Stands where the system's resolver is asked: it knows one name, and says so once it is let."""

    def __init__(self, *addresses: str, is_slow: bool = False) -> None:
        self.answers = threading.Event()
        if not is_slow:
            self.answers.set()
        self._addresses = addresses
        self._real = socket.getaddrinfo

    def __call__(self, host: bytes | str, port: int, *how: int, **more: int) -> list[Any]:
        if host != NAME.encode() or more.get("flags"):
            return self._real(host, port, *how, **more)
        self.answers.wait(60)
        return [found for one in self._addresses for found in self._real(one, port, *how, **more)]


@pytest.fixture
def slow(monkeypatch: pytest.MonkeyPatch) -> Iterator[Resolver]:
    resolver = Resolver("127.0.0.1", is_slow=True)
    monkeypatch.setattr(socket, "getaddrinfo", resolver)
    yield resolver
    resolver.answers.set()
    eventually(lambda: look_ups() == 0)


def test_a_name_server_that_says_nothing_holds_nobody_beyond_the_deadline(tmp_path: Path):
    """The real resolver, in a network of its own; left to itself it would wait for 10 s."""
    (tmp_path / "resolv.conf").write_text("nameserver 127.0.0.1\n")
    script = f'ip link set lo up && mount --bind {tmp_path}/resolv.conf /etc/resolv.conf && exec "$@"'
    isolated = ["unshare", "--map-root-user", "--mount", "--net", "sh", "-c", script, "sh"]
    if subprocess.run([*isolated, "true"], capture_output=True, timeout=30).returncode:
        pytest.skip("namespaces are not allowed here")
    python = [sys.executable, "-c", SILENT_NAME_SERVER]
    ran = subprocess.run([*isolated, *python], cwd=REPOSITORY, capture_output=True, text=True, timeout=60)
    assert ran.stdout.split() == ["NOT_CONNECTED", "None", "True"], ran.stderr


def test_whom_the_resolver_leaves_waiting_was_sent_nothing(slow: Resolver):
    with Answering(answer_of("201 X", b"{}")) as upstream:
        adapter = HttpUpstream(url=upstream.url.replace("127.0.0.1", NAME), timeout_ms=300)
        outcome = adapter.submit(Prepared("{}", 1), gid=7, operation_id="a" * 32)
        assert (outcome.result, outcome.evidence["fault"]) == (SubmitResult.UNKNOWN, "NOT_CONNECTED")
        for read in (adapter.prepare, adapter.lookup):
            with pytest.raises(UpstreamFailed) as failed:
                read(7)
            assert failed.value.details[0]["fault"] == "NOT_CONNECTED"
        # The resolver answers at last: it is too late, whatever it found is asked nothing.
        slow.answers.set()
        eventually(lambda: look_ups() == 0)
        assert upstream.connections == 0
        assert adapter.submit(Prepared("{}", 1), gid=7, operation_id="a" * 32).result is SubmitResult.ACCEPTED


def test_lookups_that_wait_are_bounded_and_numeric_addresses_are_not_among_them(slow: Resolver):
    callers = [
        threading.Thread(target=call, args=(f"http://{NAME}/", 100), daemon=True) for _ in range(NAME_LOOKUPS_MAX)
    ]
    for caller in callers:
        caller.start()
    for caller in callers:
        caller.join(30)
    assert look_ups() == NAME_LOOKUPS_MAX
    assert call(f"http://{NAME}/").fault is CallFault.NOT_CONNECTED
    assert look_ups() == NAME_LOOKUPS_MAX
    with Answering(answer_of("200 X", b"{}")) as upstream:
        assert call(upstream.url, 5000).status == 200
        slow.answers.set()
        eventually(lambda: look_ups() == 0)
        assert call(upstream.url.replace("127.0.0.1", NAME), 5000).status == 200


def test_an_address_that_swallows_everything_leaves_time_for_the_next(monkeypatch: pytest.MonkeyPatch):
    with contextlib.ExitStack() as stack, Answering(answer_of("200 X", b"{}")) as upstream:
        port = int(upstream.url.rpartition(":")[2])
        full = stack.enter_context(socket.create_server(("127.0.0.2", port), backlog=0))
        for _ in range(3):  # nobody accepts them, and no more fit
            waiting = stack.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(full.getsockname())
        monkeypatch.setattr(socket, "getaddrinfo", Resolver("127.0.0.2", "127.0.0.1"))
        assert call(f"http://{NAME}:{port}/", 2000).status == 200
        assert upstream.connections == 1
        monkeypatch.setattr(socket, "getaddrinfo", Resolver("127.0.0.2", "127.0.0.2", "127.0.0.2"))
        connect = Mock(wraps=socket.create_connection)
        monkeypatch.setattr(socket, "create_connection", connect)
        answer = call(f"http://{NAME}:{port}/", 2000)
        assert answer.fault is CallFault.NOT_CONNECTED
        timeouts = [attempt.args[1] for attempt in connect.call_args_list]
        assert 0 < sum(timeouts) <= 2, "the addresses share the call's time"


@pytest.mark.parametrize("name", ["no-such-host.invalid", "a" * 64 + ".example", "a..example"])
def test_a_name_without_an_address_was_sent_nothing(name: str):
    assert call(f"http://{name}/", 20_000).fault is CallFault.NOT_CONNECTED


def test_the_time_before_a_lookup_counts(slow: Resolver):
    with pytest.raises(TimeoutError):
        outbound.addresses_of(NAME, 80, deadline=time.monotonic() - 1)
