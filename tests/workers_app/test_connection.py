"""A worker connection between its socket and its node: orders of events that a running node shows only now and then."""

import asyncio
import json
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

import pytest
from django.db import IntegrityError, InterfaceError, OperationalError

from tasks_app.databases.transactions import CommitOutcomeUnknown
from tasks_app.domain.core.claims.claims import Offer
from tasks_app.rules.attempt_items import Answer, Item, Result
from tasks_app.runtime.overload import Load
from tasks_app.runtime.threads import PoolSaturated
from tasks_app.states import Policy, TaskState
from tests.support import wire
from tests.workers_app.protocol.frames import hello
from workers_app.connections.connection import WorkerConnection
from workers_app.connections.offers import SILENCE_US_MAX
from workers_app.database_clock import DatabaseClock
from workers_app.poll_pace import PollPace
from workers_app.protocol.client_messages import Capability
from workers_app.protocol.server_messages import RevokeReason
from workers_app.sessions import OpenedSession

SESSION, HANDLER = "5" * 32, Capability("echo", "v1")
LEASE_END = 2_000_000_000_000_000


class Transport:
    """What the worker would read."""

    def __init__(self) -> None:
        self.frames: list[dict[str, Any]] = []
        self.closed_with: int | None = None

    async def send(self, text: str) -> None:
        self.frames.append(json.loads(text))

    async def wait_for_reader(self) -> None:
        pass

    async def close(self, code: int, reason: str) -> None:
        self.closed_with = int(code)

    @property
    def types(self) -> list[str]:
        return [message["type"] for message in self.frames]


class Queues:
    """The database: a session that opens, and reservations that go back when the test says so."""

    def __init__(self) -> None:
        self.releases: list[tuple[list[str], asyncio.Event]] = []
        self.fails_with: Exception | None = None
        self.pool = SimpleNamespace(run=self._run)
        self.dispatch = SimpleNamespace(run=self._release)

    async def _run(self, work: Callable[[], Any], *, key: str) -> OpenedSession:
        """A connection first asks the pool to open its session; these tests need no other answer."""
        return OpenedSession(SESSION, False, {1: HANDLER}, (), 1, (wire.QUEUE,))

    async def _release(self, items: Sequence[Item], *, application_id: str, **_: Any) -> list[Result]:
        if self.fails_with is not None:
            raise self.fails_with
        commits = asyncio.Event()
        self.releases.append(([item.ref.attempt_id for item in items], commits))
        await commits.wait()
        return [Result(item.ref.attempt_id, Answer.RELEASED) for item in items]


@pytest.fixture
def commit_queues() -> Queues:
    return Queues()


@pytest.fixture
def transport() -> Transport:
    return Transport()


@pytest.fixture
async def accepted(commit_queues: Queues, transport: Transport) -> WorkerConnection:
    """A connection whose handshake is done."""
    principal = SimpleNamespace(
        policy=Policy.AGED, namespace_id="n", application_id="a", credential_id="c", queue_scope=None
    )
    dispatcher = SimpleNamespace(
        register=lambda *who: None,
        unregister=lambda connection_id: None,
        want=lambda *wanted, **more: None,
        set_silent=lambda connection_id, is_silent: None,
    )
    node = SimpleNamespace(
        node_id="here", commit_queues=commit_queues, dispatcher=dispatcher, clock=DatabaseClock(), load=Load(),
        take_over=lambda session_id, connection: None, forget=lambda connection: None, is_draining=False,
        pace=PollPace(),
    )  # fmt: skip
    made = WorkerConnection(connection_id="e" * 32, principal=principal, address="", transport=transport, node=node)  # type: ignore[arg-type]
    made.opened()
    return made


@pytest.fixture
async def connection(accepted: WorkerConnection) -> WorkerConnection:
    await accepted.received(json.dumps(hello()))
    return accepted


def offer(name: str, *, state: TaskState = TaskState.RESERVED) -> Offer:
    return wire.claimed(attempt_id=name * 32, task_id=name * 32, lease_until=LEASE_END, state=state)


async def settled() -> None:
    """Everything that can go on without the database has gone on."""
    for _ in range(20):
        await asyncio.sleep(0)


async def drain(connection: WorkerConnection, *offers: Offer) -> None:
    """The worker gets the offers, and then asks for a drain."""
    connection.session.offers.deliver(offers)
    await settled()
    await connection.received('{"type": "drain", "seq": 1}')
    await settled()


async def test_hello_that_comes_when_the_node_has_begun_to_drain_is_no_protocol_error(
    accepted: WorkerConnection, transport: Transport
) -> None:
    accepted._node.is_draining = True
    await accepted.received(json.dumps(hello()))
    await settled()
    assert (transport.types, transport.closed_with) == (["welcome", "drain"], None)


async def test_a_series_of_damaged_frames_leaves_the_event_loop_to_other_connections(
    connection: WorkerConnection,
) -> None:
    item = f'{{"attempt_id":"{"1" * 32}","fencing_token":"1","outcome":"SUCCEEDED","result":NaN}}'
    served = []

    for seq in (1, 2, 3):
        asyncio.get_running_loop().call_soon(served.append, "another connection")
        await connection.received(f'{{"type":"finish","seq":{seq},"items":[{item}]}}')
        served.append("a damaged frame")

    assert served == ["another connection", "a damaged frame"] * 3


async def test_drain_ends_when_what_a_late_claim_brought_has_gone_back(
    connection: WorkerConnection, commit_queues: Queues, transport: Transport
) -> None:
    await drain(connection, offer("1"))
    connection.session.offers.deliver([offer("2")])  # the claim was under way when the worker asked for its end
    await settled()
    (first, first_commits), (late, late_commits) = commit_queues.releases
    assert (first, late) == (["1" * 32], ["2" * 32])
    first_commits.set()
    await settled()
    assert transport.types == ["welcome", "offer", "draining"]
    late_commits.set()
    await settled()
    assert transport.types == ["welcome", "offer", "draining", "drained"]
    assert transport.closed_with == 1000


async def test_running_attempt_that_loses_its_lease_ends_the_drain_without_a_revoke(
    connection: WorkerConnection, transport: Transport
) -> None:
    connection.session.offers.deliver([offer("1")])
    await settled()
    held = connection.session.owned
    held.started(held.get("1" * 32), lease_until=LEASE_END, started_at=1)
    await drain(connection)
    assert transport.types == ["welcome", "offer", "draining"]
    connection.session.tick(LEASE_END)
    await settled()
    assert (transport.types, transport.closed_with) == (["welcome", "offer", "draining", "drained"], 1000)


async def test_drained_never_comes_before_draining(
    connection: WorkerConnection, commit_queues: Queues, transport: Transport
) -> None:
    await drain(connection, offer("1"))
    ((_, commits),) = commit_queues.releases
    connection.session.tick(LEASE_END)  # the reservation runs out while it is being given back
    await settled()
    assert "drained" not in transport.types
    commits.set()
    await settled()
    assert [kind for kind in transport.types if kind.startswith("drain")] == ["draining", "drained"]


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (OperationalError(2006, "gone"), "UNAVAILABLE"),
        (InterfaceError(0, ""), "UNAVAILABLE"),  # no DatabaseError
        (CommitOutcomeUnknown(), "UNAVAILABLE"),
        (PoolSaturated("full"), "UNAVAILABLE"),
        (IntegrityError(1062, "twice"), "INTERNAL"),  # the same message would fail for ever
    ],
)
async def test_worker_is_asked_to_repeat_exactly_what_may_succeed_later(
    connection: WorkerConnection, commit_queues: Queues, transport: Transport, error: Exception, code: str
) -> None:
    commit_queues.fails_with = error
    release = {"type": "release", "seq": 7, "items": [{"attempt_id": "1" * 32, "fencing_token": "1"}]}
    await connection.received(json.dumps(release))
    await settled()
    assert [(frame["re"], frame["code"]) for frame in transport.frames if frame["type"] == "error"] == [(7, code)]


async def test_a_start_that_could_not_be_sent_goes_back(
    connection: WorkerConnection, commit_queues: Queues, transport: Transport
) -> None:
    """The worker is gone, or drains, by the time that the claim has started something for it."""
    await drain(connection)
    connection.session.offers.deliver([offer("1", state=TaskState.RUNNING)])
    await settled()
    ((released, commits),) = commit_queues.releases
    assert released == ["1" * 32]
    assert not connection.is_idle  # A server that exited now would leave the task to its lease.
    commits.set()
    await settled()
    assert "offer" not in transport.types
    assert connection.session.owned.running == 0


async def test_only_an_offer_that_was_sent_is_revoked(connection, commit_queues, transport):
    offers = connection.session.offers
    offers.deliver([offer("1")])
    await settled()
    offers.deliver([offer("2")])
    connection.session.drains.for_operator()  # before the second offer is sent
    await settled()
    ((released, commits),) = commit_queues.releases
    commits.set()
    await settled()
    assert released == ["2" * 32, "1" * 32]
    assert (transport.types, transport.closed_with) == (["welcome", "offer", "drain", "revoke", "error"], 1012)
    assert transport.frames[3]["attempt_id"] == "1" * 32


async def test_a_message_from_before_a_lost_lease_does_not_show_that_the_worker_is_alive(connection):
    session = connection.session
    session.offers.deliver([offer("1", state=TaskState.RUNNING)])
    await settled()
    await connection.received('{"type": "heartbeat", "seq": 1}')
    session.tick(LEASE_END)  # before the message is answered
    await settled()
    assert session.offers.is_worker_silent
    await connection.received('{"type": "heartbeat", "seq": 2}')
    assert not session.offers.is_worker_silent


@pytest.mark.parametrize("state", [TaskState.RESERVED, TaskState.RUNNING])
async def test_a_worker_without_heartbeats_gets_its_turns_back_a_while_after_a_lost_lease(connection, state):
    told, session = [], connection.session
    connection._node.dispatcher.set_silent = lambda connection_id, is_silent: told.append(is_silent)
    connection._node.clock.now_us = lambda: LEASE_END
    session.offers.deliver([offer("1", state=state)])
    await settled()
    session.tick(LEASE_END)
    session.tick(LEASE_END + SILENCE_US_MAX - 1)
    await settled()
    assert told == [True]
    session.tick(LEASE_END + SILENCE_US_MAX)
    assert told == [True, False]


@pytest.mark.parametrize(("now_us", "is_silent"), [(LEASE_END - 1, False), (LEASE_END, True)])
async def test_a_canceled_attempt_counts_as_lost_only_after_its_lease(connection, now_us, is_silent):
    connection._node.clock.now_us = lambda: now_us
    connection.session.offers.deliver([offer("1", state=TaskState.RUNNING)])
    await settled()
    connection.session.on_attempt_revoked("1" * 32, RevokeReason.CANCELED)
    assert connection.session.offers.is_worker_silent is is_silent


async def test_attempt_messages_get_the_load_of_the_node(connection: WorkerConnection) -> None:
    assert connection.session._attempts.load is connection._node.load


async def test_a_tick_does_not_take_back_a_start_that_is_on_its_way_to_a_free_slot(
    connection: WorkerConnection, commit_queues: Queues, transport: Transport
) -> None:
    """The task would lose its turn."""
    offers = connection.session.offers
    started = offer("1", state=TaskState.RUNNING)
    started.suits_unsafe_start = True
    offers.deliver([started])
    offers.tick(LEASE_END - 10**9)
    await settled()
    assert (commit_queues.releases, transport.types[-1]) == ([], "offer")
