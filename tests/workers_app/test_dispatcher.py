"""The dispatcher: claims in the pool, offers to connections, hints, shutting down. The scheduler is the real one."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator, Sequence
from types import SimpleNamespace
from typing import Any

import pytest
from django.db import OperationalError

from tasks_app import overload
from tasks_app.domain.tasks.claims import ClaimOrder, ClaimOutcome, EmptyReason
from tasks_app.hints import Hint, HintKind
from tasks_app.threads import BoundedPool
from tests.workers_app.scheduling import claimant
from workers_app.claiming.dispatcher import Dispatcher
from workers_app.claiming.scheduler import ClaimScheduler, SchedulerLimits

pytestmark = pytest.mark.usefixtures("no_database")


@pytest.fixture
def no_database(django_db_blocker) -> Iterator[None]:  # type: ignore[no-untyped-def]
    with django_db_blocker.unblock():
        yield


class Database:
    """Claims are answered from here: `tasks` waiting, a limit that may be closed, a gate that may hold them up."""

    def __init__(self) -> None:
        self.tasks = 0
        self.free: int | None = None
        self.orders: list[ClaimOrder] = []
        self.error: Exception | None = None
        self.gate = threading.Event()
        self.gate.set()
        self.lock = threading.Lock()
        self.at_once = self.at_once_max = 0

    def claim(self, order: ClaimOrder) -> ClaimOutcome:
        with self.lock:
            self.orders.append(order)
            self.at_once += 1
            self.at_once_max = max(self.at_once_max, self.at_once)
        self.gate.wait(10)
        with self.lock:
            self.at_once -= 1
            if self.error is not None:
                raise self.error
            count = min(order.limit, self.tasks)
            if self.free is not None:
                if self.free == 0:
                    return ClaimOutcome((), EmptyReason.QUEUE_LIMIT)
                count = min(count, self.free)
                self.free -= count
            self.tasks -= count
        if not count:
            return ClaimOutcome((), EmptyReason.NO_WORK)
        offers: Any = tuple(SimpleNamespace(order=order) for _ in range(count))
        return ClaimOutcome(offers, is_unlimited=self.free is None)


class Connection:
    starts_at_once = None

    def __init__(self, connection_id: str) -> None:
        self.connection_id = connection_id
        self.offers: list[Any] = []
        self.came = asyncio.Event()

    def slots_after(self, ended: int) -> int:
        return ended

    def deliver(self, offers: Sequence[Any]) -> None:
        self.offers += offers
        self.came.set()


@pytest.fixture
def database() -> Iterator[Database]:
    made = Database()
    yield made
    made.gate.set()


@pytest.fixture
def dispatcher(database: Database) -> Dispatcher:
    limits = SchedulerLimits(cycle_seconds=30.0)  # no test waits for a cycle: what comes, comes by an event
    return Dispatcher(ClaimScheduler(limits), pool=BoundedPool("claim", threads=4, waiting_max=4), claim=database.claim)


def connect(
    dispatcher: Dispatcher, name: str = "c1", *, application: str = "a", queues: tuple[str, ...] = ("q",)
) -> Connection:
    connection = Connection(name)
    dispatcher.register(connection, claimant(application, *queues, namespace=f"namespace-{application}", handlers=(7,)))
    return connection


async def until(holds: Callable[[], bool]) -> None:
    async with asyncio.timeout(10):
        while not holds():  # noqa: ASYNC110 - what is waited for ends in a thread
            await asyncio.sleep(0.005)


def hint(kind: HintKind, **fields: Any) -> Hint:
    return Hint(kind, namespace_id="namespace-a", queue_id="q", **fields)


async def test_claims_carry_what_the_connection_announced_and_offers_reach_it(
    dispatcher: Dispatcher, database: Database
) -> None:
    database.tasks = 3
    connection = connect(dispatcher)
    dispatcher.want("c1", 3)
    await connection.came.wait()
    assert len(connection.offers) == 3
    (order,) = database.orders
    assert (order.claimant.handler_refs, order.queue_ids, order.limit) == ((7,), ("q",), 3)


async def test_connection_that_wants_nothing_makes_no_claim(dispatcher: Dispatcher, database: Database) -> None:
    connect(dispatcher)
    await asyncio.sleep(0.05)
    assert database.orders == []


async def test_hint_of_work_wakes_a_line_that_came_back_empty(dispatcher: Dispatcher, database: Database) -> None:
    connection = connect(dispatcher)
    dispatcher.want("c1", 1)
    await until(lambda: len(database.orders) == 1)
    database.tasks = 1
    dispatcher.hint(hint(HintKind.WORK_ADDED, handler_ref=8))  # a handler that the worker does not have
    await asyncio.sleep(0.05)
    assert len(database.orders) == 1
    dispatcher.hint(hint(HintKind.WORK_ADDED, handler_ref=7))
    await connection.came.wait()
    assert len(connection.offers) == 1


async def test_a_line_is_looked_at_again_when_something_of_its_application_came_due(
    dispatcher: Dispatcher, database: Database
) -> None:
    connection = connect(dispatcher)
    dispatcher.want("c1", 1)
    await until(lambda: len(database.orders) == 1 and not dispatcher.claims_running)
    database.tasks = 1
    dispatcher.hint(Hint(HintKind.CAME_DUE, application_id="a"))
    await until(lambda: len(connection.offers) == 1)


async def test_work_is_found_in_a_queue_that_a_connection_with_many_did_not_get_to(database: Database) -> None:
    """It came due on another node, which tells nobody."""
    looked: list[frozenset[str]] = []

    def with_work(queue_ids: frozenset[str]) -> list[str]:
        looked.append(queue_ids)
        return ["q7"]

    dispatcher = Dispatcher(
        ClaimScheduler(SchedulerLimits(cycle_seconds=30.0)),
        pool=BoundedPool("claim", threads=4, waiting_max=4),
        claim=database.claim,
        with_work=with_work,  # type: ignore[arg-type]
    )
    connection = connect(dispatcher, queues=tuple(f"q{number}" for number in range(9)))
    dispatcher.want("c1", 1)
    await until(lambda: len(database.orders) == 4 and not dispatcher.claims_running)
    database.tasks = 1
    await dispatcher.look_at_queues_left_out()
    await connection.came.wait()
    assert looked == [{"q4", "q5", "q6", "q7", "q8"}]
    assert database.orders[-1].queue_ids == ("q7",)


@pytest.mark.parametrize(("flooding", "limits"), [("a", [2, 2, 1]), ("b", [5])])
async def test_an_application_that_floods_the_node_claims_two_tasks_at_a_time(
    dispatcher: Dispatcher, database: Database, monkeypatch: pytest.MonkeyPatch, flooding: str, limits: list[int]
) -> None:
    monkeypatch.setattr(overload, "flooding", frozenset({flooding}))
    database.tasks = 9
    connection = connect(dispatcher, application="a")
    dispatcher.want("c1", 5)
    await until(lambda: len(connection.offers) == 5)
    assert [order.limit for order in database.orders] == limits


async def test_freed_permit_wakes_a_line_that_a_limit_closed(dispatcher: Dispatcher, database: Database) -> None:
    database.tasks, database.free = 5, 0
    connection = connect(dispatcher)
    dispatcher.want("c1", 1)
    await until(lambda: len(database.orders) == 1)
    database.free = 1
    dispatcher.hint(hint(HintKind.PERMIT_FREED))
    await connection.came.wait()


async def test_freed_permit_wakes_a_line_that_got_less_than_it_asked_for(
    dispatcher: Dispatcher, database: Database
) -> None:
    """A limit may have cut the claim short: one running slot must not wait for the end of the cycle each time."""
    database.tasks, database.free = 5, 1
    connection = connect(dispatcher)
    dispatcher.want("c1", 3)
    await connection.came.wait()
    connection.came.clear()
    database.free = 1
    dispatcher.hint(hint(HintKind.PERMIT_FREED))
    await connection.came.wait()
    assert len(connection.offers) == 2


@pytest.mark.parametrize("free", [1, None], ids=["at its limit", "out of work"])
async def test_a_resting_line_claims_beside_an_end_only_if_it_waits_for_a_permit(
    dispatcher: Dispatcher, database: Database, free: int | None
) -> None:
    database.tasks, database.free = 1, free
    connection = connect(dispatcher)
    dispatcher.want("c1", 3)
    await connection.came.wait()
    assert (dispatcher.claim_beside({"c1": 1}) is None) is (free is None)


@pytest.mark.parametrize("tasks", [0, 1])
async def test_freed_permit_does_not_wake_a_line_without_work(
    dispatcher: Dispatcher, database: Database, tasks: int
) -> None:
    database.tasks = tasks
    connect(dispatcher)
    dispatcher.want("c1", 2)
    await until(lambda: len(database.orders) == 1 and not dispatcher.claims_running)
    dispatcher.hint(hint(HintKind.PERMIT_FREED))
    await asyncio.sleep(0.05)
    assert len(database.orders) == 1


@pytest.mark.parametrize("named", ["q", ""])
async def test_changed_limits_wake_a_line_whatever_closed_it(
    dispatcher: Dispatcher, database: Database, named: str
) -> None:
    connection = connect(dispatcher)
    dispatcher.want("c1", 1)
    await until(lambda: len(database.orders) == 1 and dispatcher.claims_running == 0)
    database.tasks = 1  # what a paused queue or a start rate held back: no task of it changes when that ends

    dispatcher.hint(Hint(HintKind.LIMITS_CHANGED, namespace_id="namespace-a", queue_id=named))

    await asyncio.wait_for(connection.came.wait(), 10)


async def test_one_claim_of_an_application_at_once_and_four_of_a_node(
    dispatcher: Dispatcher, database: Database
) -> None:
    database.gate.clear()
    for application in "abcdef":
        for number in range(3):
            connect(dispatcher, f"{application}{number}", application=application, queues=(f"q-{application}",))
            dispatcher.want(f"{application}{number}", 1)
    await until(lambda: database.at_once == 4)
    assert len({order.claimant.application_id for order in database.orders}) == 4
    database.gate.set()
    await until(lambda: {order.claimant.application_id for order in database.orders} == set("abcdef"))
    assert database.at_once_max == 4


async def test_claim_that_failed_is_tried_again_in_the_next_cycle_and_not_before(database: Database) -> None:
    dispatcher = Dispatcher(
        ClaimScheduler(SchedulerLimits(cycle_seconds=0.3)),
        pool=BoundedPool("claim", threads=4, waiting_max=4),
        claim=database.claim,
    )
    database.error, database.tasks = OperationalError(2013, "lost"), 1
    connection = connect(dispatcher)
    dispatcher.want("c1", 1)
    await until(lambda: len(database.orders) == 1)
    database.error = None
    await connection.came.wait()
    assert len(database.orders) == 2


async def test_fault_of_a_claim_does_not_take_the_place_of_the_scheduler(
    dispatcher: Dispatcher, database: Database
) -> None:
    database.error = RuntimeError("a fault of ours")
    connect(dispatcher)
    dispatcher.want("c1", 1)
    await until(lambda: len(database.orders) == 1)
    database.error, database.tasks = None, 1
    other = connect(dispatcher, "c2")
    dispatcher.want("c2", 1)
    await other.came.wait()


async def test_offers_of_a_connection_that_left_are_handed_to_it_to_be_given_back(
    dispatcher: Dispatcher, database: Database
) -> None:
    database.gate.clear()
    database.tasks = 1
    connection = connect(dispatcher)
    dispatcher.want("c1", 1)
    await until(lambda: database.at_once == 1)
    dispatcher.unregister("c1")
    database.gate.set()
    await connection.came.wait()
    assert len(connection.offers) == 1


async def test_shutting_down_awaits_running_claims_and_starts_none(dispatcher: Dispatcher, database: Database) -> None:
    database.gate.clear()
    database.tasks = 10
    first = connect(dispatcher)
    second = connect(dispatcher, "c2")
    dispatcher.want("c1", 1)
    dispatcher.want("c2", 1)
    await until(lambda: database.at_once == 1)
    dispatcher.shut_down()
    database.gate.set()
    await first.came.wait()
    await until(lambda: dispatcher.claims_running == 0)
    assert len(database.orders) == 1
    assert second.offers == []


async def test_an_attempt_that_went_on_after_all_leaves_the_line_open(
    dispatcher: Dispatcher, database: Database
) -> None:
    """The claim beside its end brought nothing, which says nothing about the work in line."""
    connection = connect(dispatcher)
    beside = dispatcher.claim_beside({"c1": 1})
    assert beside is not None
    database.tasks = 1
    beside[1].set_result(ClaimOutcome((), EmptyReason.NO_WORK, look_again=True))
    await until(lambda: len(connection.offers) == 1)


async def test_a_throttled_application_claims_when_it_is_admitted_and_holds_up_no_other(database: Database) -> None:
    waiting: list[Callable[[], None]] = []
    dispatcher = Dispatcher(
        ClaimScheduler(SchedulerLimits(cycle_seconds=30.0, claims_at_once=1, tasks_per_claim_max=1)),
        pool=BoundedPool("claim", threads=2, waiting_max=4),
        claim=database.claim,
        admit=lambda application_id, then: waiting.append(then) if application_id == "a" else then(),
    )
    database.tasks = 9
    busy, quiet = connect(dispatcher), connect(dispatcher, "c2", application="b")
    dispatcher.want("c1", 3)
    dispatcher.want("c2", 3)
    await until(lambda: len(quiet.offers) == 3)
    assert len(busy.offers) == 1
    waiting.pop()()
    await until(lambda: len(busy.offers) == 2)
