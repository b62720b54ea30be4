"""Tests Orbit with generated input: JSON documents, protocol frames, and random steps that are compared with a model.

`python -m tests.system.faults.inputs --share 0.02 --seed 1` runs 2% of the numbers in `COUNTS`. Accepted input must be
handled correctly, and a node must neither answer with a server error nor leak resources.
"""

import argparse
import contextlib
import http.client
import itertools
import json
import os
import random
import re
import socket
import struct
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import django
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis.stateful import RuleBasedStateMachine, invariant, run_state_machine_as_test

from lifecycle_app.limits import FRAME_BYTES_MAX
from lifecycle_app.node_protocol.messages import FrameDecoder, FrameRefused, FrameTooLarge, FrameType
from lifecycle_app.node_protocol.session import NodeSession
from tasks_app.errors import InvalidArgument
from tasks_app.limits import JSON_DEPTH_MAX
from tasks_app.wire.strict_json import canonical, parse_document
from tests.support.api import Api
from tests.support.mariadb import start_private_mariadb
from tests.support.server import Credentials, ServerProcess, bootstrap, free_port, manage
from tests.support.worker_sockets import WorkerSocket
from tests.system.faults.load import resident_mib
from workers_app.protocol.client_messages import parse_client_message
from workers_app.protocol.closing import ProtocolError

COUNTS = {
    "steps": 2_000_000,
    "documents": 1_000_000,
    "frames": 2_000_000,
    "documents to a node": 50_000,
    "frames to a node": 100_000,
}
MEMORY_MIB_MAX = 40.0  # that a node may keep
PATHS = ("/v1/tasks", "/v1/tasks:batch", "/v1/queues", "/v1/plans", "/v1/tasks:replay")
FRAMES_AT_ONCE = 20

_TASK = (
    '{"queue_id":"01a28a0d5d337327a02d571127eabe7c","handler":"echo","handler_version":"v1","payload_version":"v1",'
    '"payload":{"a":[1,2.50,-0,1e9,true,null,"\\u00e9\\ud83d\\ude00"],"b":{"c":{}}},"retry":{"mode":"SAFE"}}'
)
_DOCUMENTS = [
    text.encode()
    for text in (
        _TASK,
        f'{{"items":[{{"idempotency_key":"k","task":{_TASK}}},{{"idempotency_key":"l","task":{_TASK}}}]}}',
        '{"name":"nightly","definition":{"schedule":{"cron":"0 3 * * *","zone":"UTC"},"misfire":"SKIP"}}',
        '{"type":"renew","seq":7,"items":[{"attempt_id":"01a28a0d5d337327a02d571127eabe7c","fencing_token":"3"}]}',
        '{"type":"hello","protocol":1,"worker_name":"w","capacity":4,"queues":["q"],"handlers":[]}',
        ' [ 0 , -1.5e-3 , "" , [ [ ] ] , { } ] ',
    )
]
_TOKENS = [
    text.encode("utf-8", "surrogatepass")
    for text in (
        *(
            "NaN",
            "-Infinity",
            "1e400",
            "-0",
            "01",
            "9" * 5_000,
            "1.",
            "\\ud800",
            "\\u0000",
            "\ud800",
            "\ufeff",
            "\u2028",
        ),
        *("[" * 70, "]" * 70, '{"a":' * 70, "{", "}", "[", "]", ",", ":", '"', "\\", "\n", "\0", "\x7f", "true", "nul"),
        *('"a":1,"a":2,', '"payload":1,', "/**/", "'", " ", "e", "-", ".", "é", "\U0001f600"),
    )
] + [b"\xff", b"\xc0\x80", b"\xf4\x90\x80\x80"]


def documents(dice: random.Random) -> Iterator[bytes]:
    """Bodies that were right until up to four changes ago."""
    while True:
        body = dice.choice(_DOCUMENTS)
        for _ in range(dice.randrange(5)):
            at, until = sorted((dice.randrange(len(body) + 1), dice.randrange(len(body) + 1)))
            match dice.randrange(6):
                case 0:
                    body = body[:at] + body[min(until, at + 3) :]
                case 1:
                    body = body[:until] + body[at:until][:200] + body[until:]
                case 2 if dice.random() < 0.2:
                    body = body[:until]
                case _:
                    body = body[:at] + dice.choice(_TOKENS) + body[at + dice.randrange(2) :]
        yield body


def try_documents(count: int, dice: random.Random) -> tuple[Counter[str], list[str]]:
    """The parser takes exactly what a plain reading of the rules takes, and gives back what was sent."""
    seen, broken = Counter[str](), []
    for body in itertools.islice(documents(dice), count):
        try:
            node = parse_document(body)
        except InvalidArgument:
            taken = False
        else:
            taken = True
            if node.raw.encode() != body.strip(b" \t\r\n") or canonical(parse_document(node.raw)) != canonical(node):
                broken.append(f"comes back otherwise: {body!r}")
        seen["taken" if taken else "refused"] += 1
        if taken is not _is_strict(body):
            broken.append(f"{'taken' if taken else 'refused'}, and should not be: {body!r}")
        with contextlib.suppress(ProtocolError, UnicodeDecodeError):
            parse_client_message(body.decode())
    return seen, broken


def _is_strict(body: bytes) -> bool:
    def members(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        if len(dict(pairs)) < len(pairs):
            raise ValueError("twice")
        return dict(pairs)

    def depth(value: Any) -> int:
        inner = value.values() if isinstance(value, dict) else value if isinstance(value, list) else None
        return 0 if inner is None else 1 + max(map(depth, inner), default=0)

    try:
        value = json.loads(
            body.decode(), object_pairs_hook=members, parse_constant=int, parse_int=str, parse_float=str
        )  # no constant is an `int`
        json.dumps(value, ensure_ascii=False).encode()  # a lone surrogate has no UTF-8
    except ValueError:
        return False
    return depth(value) <= JSON_DEPTH_MAX


def frames(dice: random.Random) -> bytes:
    """One frame; of every tenth the type or the length is a lie."""
    body = dice.choice((b"", b"{}", b"x", *_DOCUMENTS))
    code, length = dice.randrange(14), len(body)
    if dice.random() < 0.1:
        code = dice.choice((code, 14, 127, 255))
        length = dice.choice((0, 1, length + 1, FRAME_BYTES_MAX, FRAME_BYTES_MAX + 1, 2**31, 2**32 - 1))
    return struct.pack(">BI", code, length) + body


def try_frames(count: int, dice: random.Random) -> tuple[Counter[str], list[str]]:
    """However the bytes are cut, the decoder finds what stands in them; a session ends in order whatever comes."""
    seen, broken = Counter[str](), []
    for _ in range(-(-count // FRAMES_AT_ONCE)):
        data = b"".join(frames(dice) for _ in range(FRAMES_AT_ONCE))
        decoder, found = FrameDecoder(), list[Any]()
        session = NodeSession(site_name="site", now=0.0)
        session.receive(struct.pack(">BI", 0, 24) + b'{"name":"n","token":"t"}')
        session.accept(now=0.0)
        at = 0
        while at < len(data):
            piece = data[at : at + dice.choice((1, 5, 100, 5_000))]
            at += len(piece)
            decoder.feed(piece)
            session.receive(piece)
            try:
                while (frame := decoder.next_frame()) is not None:
                    found.append((int(frame.type), frame.body))
            except FrameRefused as refused:
                found.append("OVERSIZE" if isinstance(refused, FrameTooLarge) else "UNKNOWN_TYPE")
                break
        seen["refused" if found and isinstance(found[-1], str) else "whole"] += FRAMES_AT_ONCE
        if found != (expected := _frames_in(data)):
            broken.append(f"found {found}, not {expected}")
    return seen, broken


def _frames_in(data: bytes) -> list[Any]:
    found: list[Any] = []
    while len(data) >= 5:
        code, length = struct.unpack_from(">BI", data)
        if code not in list(FrameType):
            return [*found, "UNKNOWN_TYPE"]
        if length > FRAME_BYTES_MAX:
            return [*found, "OVERSIZE"]
        if len(data) < 5 + length:
            break
        found.append((code, data[5 : 5 + length]))
        data = data[5 + length :]
    return found


def try_steps(count: int, dice: random.Random) -> tuple[Counter[str], list[str]]:
    """State machines of the pure core, which have clocks of their own, against their models."""
    from tests.support.workers.scheduler_model import SchedulerAgainstModel
    from tests.support.workers.strict_model import PureMachine

    seen, broken = Counter[str](), []
    for machine in (SchedulerAgainstModel, PureMachine):

        class Counted(machine):  # type: ignore[misc, valid-type]
            name = machine.__name__

            @invariant()
            def one_more(self) -> None:
                seen[self.name] += 1

        number = dice.randrange(2**32)
        while seen[machine.__name__] < count // 2:
            number += 1
            try:
                _run_machine(Counted, number)
            except Exception as error:
                broken.append(f"{machine.__name__}, seed {number}: {error!r}")
                break
    return seen, broken


def _run_machine(machine: type[RuleBasedStateMachine], number: int) -> None:
    profile = settings(
        max_examples=200,
        stateful_step_count=50,
        deadline=None,
        database=None,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(seed(number)(machine), settings=profile)


class Node:
    """A running node that is sent what nobody should send."""

    def __init__(self, server: ServerProcess, address: tuple[str, int], tenant: Credentials) -> None:
        self.server, self.address, self.tenant = server, address, tenant

    def documents(self, count: int, dice: random.Random) -> Counter[str]:
        """Status -> how often it was answered."""
        seen = Counter[str]()
        connection = http.client.HTTPConnection("127.0.0.1", self.server.port, timeout=60)
        headers = {"Authorization": f"Bearer {self.tenant.token}", "Content-Type": "application/json"}
        for number, body in enumerate(itertools.islice(documents(dice), count)):
            path = PATHS[number % len(PATHS)]
            sent = {**headers, "Idempotency-Key": str(number)}
            try:
                connection.request("POST", path, body, sent)
                answer = connection.getresponse()
            except ConnectionError, http.client.HTTPException:  # it was closed while we were away
                connection.close()
                connection.request("POST", path, body, sent)
                answer = connection.getresponse()
            answer.read()
            seen[str(answer.status)] += 1
        connection.close()
        return seen

    def frames(self, count: int, dice: random.Random) -> Counter[str]:
        """Half of the connections are known, half are strangers. Each ends by the node or by the caller."""
        seen = Counter[str]()
        identity = json.dumps({"name": f"n{dice.randrange(4)}", "token": self.tenant.token}).encode()
        while seen.total() < count:
            data = b"".join(frames(dice) for _ in range(FRAMES_AT_ONCE))
            if dice.random() < 0.5:
                data = struct.pack(">BI", 0, len(identity)) + identity + data
            with contextlib.suppress(ConnectionError), socket.create_connection(self.address, timeout=60) as peer:
                peer.sendall(data)
                peer.shutdown(socket.SHUT_WR)
                while peer.recv(65_536):
                    pass
            seen["sent"] += FRAMES_AT_ONCE
        return seen


def try_node(database_url: str, share: float, dice: random.Random) -> tuple[Counter[str], list[str]]:
    """Documents and frames to a node of its own."""
    port = free_port()
    seen, broken = Counter[str](), []
    tenant = bootstrap(database_url, application="shop", namespace="main")
    with ServerProcess(database_url, ORBIT_NODE_ADDR=f"127.0.0.1:{port}") as server:
        assert server.process is not None
        node = Node(server, ("127.0.0.1", port), tenant)
        kinds: Sequence[tuple[str, Callable[[int, random.Random], Counter[str]]]] = (
            ("documents to a node", node.documents),
            ("frames to a node", node.frames),
        )
        for name, send in kinds:
            send(500, dice)  # what a node keeps for good it has by then
            before = resident_mib(server.process.pid)
            with ThreadPoolExecutor(4) as pool:
                parts = pool.map(
                    send, [int(COUNTS[name] * share) // 4] * 4, [random.Random(dice.random()) for _ in range(4)]
                )
                for part in parts:
                    seen.update({f"{name}: {what}": number for what, number in part.items()})
            grown = resident_mib(server.process.pid) - before
            if grown > MEMORY_MIB_MAX:
                broken.append(f"after {name} the node keeps {grown:.0f} MiB more")
        broken += [
            f"{number} x {what}" for what, number in seen.items() if what.startswith("documents") and what[-3:] >= "500"
        ]
        with Api(server.url, tenant.token) as api, WorkerSocket(server.websocket_url, tenant.token) as worker:
            worker.hello([api.make_queue()["queue_id"]])  # it still works
        failures = Counter(str(e.get("event")) for e in server.log_events() if e.get("level") in ("error", "critical"))
        broken += [f"the node logged {number} times: {what}" for what, number in failures.items()]
    return seen, broken


def _try_node_and_server(share: float, dice: random.Random) -> tuple[Counter[str], list[str]]:
    with start_private_mariadb(scratch=True) as database:
        manage(database.url, "migrate", "--verbosity", "0")
        return try_node(database.url, share, dice)


def run(share: float, number: int, only: str) -> list[str]:
    """Says what was tried; gives back what was wrong."""
    broken: list[str] = []
    parts: Sequence[tuple[str, Callable[[], tuple[Counter[str], list[str]]]]] = (
        ("documents", lambda: try_documents(int(COUNTS["documents"] * share), random.Random(number))),
        ("frames", lambda: try_frames(int(COUNTS["frames"] * share), random.Random(number))),
        ("a node", lambda: _try_node_and_server(share, random.Random(number))),
        ("steps", lambda: try_steps(int(COUNTS["steps"] * share), random.Random(number))),
    )
    for name, part in parts:
        if not re.search(only, name):
            continue
        begin = time.process_time()
        seen, wrong = part()
        told = ", ".join(f"{what} {count:,}" for what, count in sorted(seen.items()))
        print(f"{name}: {told}; {len(wrong)} wrong, {time.process_time() - begin:.0f} s of processor time", flush=True)
        broken += wrong
    return broken


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--share", type=float, default=0.02, help="the fraction of the numbers in COUNTS to run")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--only", default="", help="an expression: documents, frames, a node, steps")
    options = parser.parse_args()
    os.environ["DJANGO_SETTINGS_MODULE"] = "tests.settings"
    django.setup()
    broken = run(options.share, options.seed, options.only)
    print(f"{len(broken)} broken promises", *broken[:30], sep="\n  ")
    return 1 if broken else 0


if __name__ == "__main__":
    sys.exit(main())
