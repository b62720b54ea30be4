"""The dispatcher: claims in the pool, offers to connections, hints, shutting down. The scheduler is the real one."""

import asyncio
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import product
from types import SimpleNamespace
from typing import Any
from unittest.mock import ANY

import pytest
from django.db import OperationalError

from tasks_app.domain.core.claims.claims import ClaimOutcome, ClaimRequest, EmptyReason
from tasks_app.runtime.hints import Hint, HintKind
from tasks_app.runtime.threads import BoundedPool
from tests.workers_app.scheduling import PREPARE, RENDER, claimant
from workers_app.claiming.dispatcher import Dispatcher
from workers_app.claiming.scheduler import ClaimScheduler, SchedulerLimits

pytestmark = pytest.mark.usefixtures("no_database")

NO_CYCLE = SchedulerLimits(cycle_seconds=30.0)  # no test waits for it: what comes, comes by an event


class Database:
    """Claims are answered from here: `tasks` waiting, a limit that may be closed, a gate that may hold them up."""

    def __init__(self) -> None:
        self.tasks = 0
        self.free: int | None = None
        self.limit = EmptyReason.QUEUE_LIMIT  # the reason when nothing is free
        self.is_slow = False  # the tasks have a slow key
        self.orders: list[ClaimRequest] = []
        self.error: Exception | None = None
        self.gate = threading.Event()
        self.gate.set()
        self.lock = threading.Lock()
        self.at_once = self.at_once_max = 0

    def claim(self, order: ClaimRequest) -> ClaimOutcome:
        with self.lock:
            self.orders.append(order)
            self.at_once += 1
            self.at_once_max = max(self.at_once_max, self.at_once)
        self.gate.wait(10)
        with self.lock:
            self.at_once -= 1
            if self.error is not None:
                raise self.error
            count = min(order.free_slots if self.is_slow else order.limit, self.tasks)
            if self.free is not None:
                if self.free == 0:
                    return ClaimOutcome((), self.limit)
                count = min(count, self.free)
                self.free -= count
            self.tasks -= count
        needs_free_slot = self.is_slow and count < order.limit
        if not count:
            return ClaimOutcome((), EmptyReason.NO_WORK, needs_free_slot=needs_free_slot)
        offers: Any = tuple(SimpleNamespace(order=order) for _ in range(count))
        return ClaimOutcome(offers, needs_free_slot=needs_free_slot, is_unlimited=self.free is None)


class Connection:
    """One that is registered with the dispatcher and wants `capacity` tasks."""

    starter_for_claims = None
    slots = 4
    reserve = 0
    slow_keys = frozenset()

    def __init__(
        self, dispatcher: Dispatcher, capacity: int, *queues: str, name: str = "c1", application: str = "a"
    ) -> None:
        self.connection_id = name
        self.offers: list[Any] = []
        dispatcher.register(self, claimant(application, *queues or ("q",)))
        if capacity:
            dispatcher.want(name, capacity)

    def capacity_after(self, ended: int) -> int:
        return ended

    def unsafe_starts_after(self, ended: int, *, may_probe: bool) -> None:
        return None

    def deliver(self, offers: Sequence[Any]) -> None:
        self.offers += offers

    async def has(self, count: int) -> None:
        await until(lambda: len(self.offers) >= count)
        assert len(self.offers) == count


@pytest.fixture
def database() -> Iterator[Database]:
    made = Database()
    yield made
    made.gate.set()


def dispatcher_of(database: Database, limits: SchedulerLimits = NO_CYCLE, **options: Any) -> Dispatcher:
    pool = BoundedPool("claim", threads=4, waiting_max=4)
    return Dispatcher(ClaimScheduler(limits), pool=pool, claim=database.claim, **options)


@pytest.fixture
def dispatcher(database: Database) -> Dispatcher:
    return dispatcher_of(database)


async def until(holds: Callable[[], bool]) -> None:
    async with asyncio.timeout(10):
        while not holds():  # noqa: ASYNC110 - what is waited for ends in a thread
            await asyncio.sleep(0.005)


async def claims_ended(dispatcher: Dispatcher, database: Database, count: int = 1) -> None:
    await until(lambda: len(database.orders) == count and not dispatcher.claims_running)


def hint(kind: HintKind, **fields: Any) -> Hint:
    return Hint(kind, **{"application_id": "a", "namespace_id": "a/default", "queue_id": "q", **fields})


async def test_claims_carry_what_the_connection_announced_and_offers_reach_it(
    dispatcher: Dispatcher, database: Database
) -> None:
    database.tasks = 3
    await Connection(dispatcher, 3).has(3)
    assert database.orders == [
        ClaimRequest(claimant("a", "q"), ("q",), 3, free_slots=3, is_speculative=True, share=ANY)
    ]


async def test_permit_that_a_draining_worker_frees_wakes_another_namespace_of_its_application(dispatcher, database):
    database.tasks, database.free, database.limit = 1, 0, EmptyReason.APPLICATION_LIMIT
    draining = SimpleNamespace(connection_id="draining")
    dispatcher.register(draining, claimant("a", "other", namespace="a/other"))
    waiting = Connection(dispatcher, 1)
    await claims_ended(dispatcher, database)
    dispatcher.unregister("draining")

    database.free = 1
    dispatcher.hint(hint(HintKind.PERMIT_FREED, namespace_id="a/other", queue_id="other", resource_key=False))

    await waiting.has(1)


async def test_permit_freed_in_a_namespace_without_a_worker_here_wakes_its_application(dispatcher, database):
    database.tasks, database.free, database.limit = 1, 0, EmptyReason.APPLICATION_LIMIT
    waiting = Connection(dispatcher, 1)
    await claims_ended(dispatcher, database)

    database.free = 1
    dispatcher.hint(hint(HintKind.PERMIT_FREED, namespace_id="a/other", queue_id="other", resource_key=False))

    await waiting.has(1)


async def test_connection_that_wants_nothing_makes_no_claim(dispatcher: Dispatcher, database: Database) -> None:
    Connection(dispatcher, 0)
    await asyncio.sleep(0.05)
    assert database.orders == []


@pytest.mark.parametrize(
    ("free", "news"),
    [
        pytest.param(None, hint(HintKind.WORK_ADDED, handler_ref=RENDER), id="work was added"),
        pytest.param(None, Hint(HintKind.CAME_DUE, application_id="a"), id="something of its application came due"),
        pytest.param(0, hint(HintKind.PERMIT_FREED), id="a limit closed it, and a permit was freed"),
        # No task changes when the pause or start rate ends that held it back.
        pytest.param(None, hint(HintKind.LIMITS_CHANGED), id="limits of its queue changed"),
        pytest.param(None, hint(HintKind.LIMITS_CHANGED, queue_id=""), id="limits of its namespace changed"),
    ],
)
async def test_hint_wakes_a_line_that_came_back_empty(
    dispatcher: Dispatcher, database: Database, free: int | None, news: Hint
) -> None:
    database.free = free
    connection = Connection(dispatcher, 1)
    await claims_ended(dispatcher, database)
    database.tasks, database.free = 1, None
    dispatcher.hint(news)
    await connection.has(1)


@pytest.mark.parametrize(
    ("tasks", "news"),
    [
        pytest.param(0, hint(HintKind.WORK_ADDED, handler_ref=PREPARE), id="work for another handler"),
        pytest.param(0, hint(HintKind.PERMIT_FREED), id="a freed permit, where there was no work"),
        pytest.param(1, hint(HintKind.PERMIT_FREED), id="a freed permit, where the work ran out"),
    ],
)
async def test_hint_leaves_a_line_alone_that_it_cannot_help(
    dispatcher: Dispatcher, database: Database, tasks: int, news: Hint
) -> None:
    database.tasks = tasks
    Connection(dispatcher, 2)
    await claims_ended(dispatcher, database)
    dispatcher.hint(news)
    await asyncio.sleep(0.05)
    assert len(database.orders) == 1


async def test_work_is_found_in_a_queue_that_a_connection_with_many_did_not_get_to(database: Database) -> None:
    """It came due on another node, which tells nobody."""
    looked: list[frozenset[str]] = []
    dispatcher = dispatcher_of(database, with_work=lambda queue_ids: looked.append(queue_ids) or ["q7"])
    connection = Connection(dispatcher, 1, *(f"q{number}" for number in range(9)))
    await claims_ended(dispatcher, database, 4)
    database.tasks = 1
    await dispatcher.scan_unpolled_queues()
    await connection.has(1)
    assert looked == [{"q4", "q5", "q6", "q7", "q8"}]
    assert database.orders[-1].queue_ids == ("q7",)


async def test_freed_permit_wakes_a_line_that_got_less_than_it_asked_for(
    dispatcher: Dispatcher, database: Database
) -> None:
    """A limit may have cut the claim short: one running slot must not wait for the end of the cycle each time."""
    database.tasks, database.free = 5, 1
    connection = Connection(dispatcher, 3)
    await connection.has(1)
    database.free = 1
    dispatcher.hint(hint(HintKind.PERMIT_FREED))
    await connection.has(2)


@pytest.mark.parametrize("free", [1, None], ids=["at its limit", "out of work"])
async def test_a_resting_line_claims_alongside_an_end_only_if_it_waits_for_a_permit(
    dispatcher: Dispatcher, database: Database, free: int | None
) -> None:
    database.tasks, database.free = 1, free
    await Connection(dispatcher, 3).has(1)
    assert (dispatcher.combined_claim({"c1": 1}) is None) is (free is None)


async def test_the_end_of_a_task_in_a_sequence_claims_its_successor(dispatcher: Dispatcher, database: Database) -> None:
    database.tasks = 1
    await Connection(dispatcher, 3, "q").has(1)

    request, outcome = dispatcher.combined_claim({"c1": 1}, {"q"})
    outcome.set_result(None)

    assert request.queue_ids == ("q",)


async def test_one_claim_of_an_application_at_once_and_four_of_a_node(
    dispatcher: Dispatcher, database: Database
) -> None:
    database.gate.clear()
    for application, number in product("abcdef", range(3)):
        Connection(dispatcher, 1, f"q-{application}", name=f"{application}{number}", application=application)
    await until(lambda: database.at_once == 4)
    assert len({order.claimant.application_id for order in database.orders}) == 4
    database.gate.set()
    await until(lambda: {order.claimant.application_id for order in database.orders} == set("abcdef"))
    assert database.at_once_max == 4


async def test_claim_that_failed_is_tried_again_in_the_next_cycle_and_not_before(database: Database) -> None:
    dispatcher = dispatcher_of(database, SchedulerLimits(cycle_seconds=0.3))
    database.error, database.tasks = OperationalError(2013, "lost"), 1
    connection = Connection(dispatcher, 1)
    await until(lambda: len(database.orders) == 1)
    database.error = None
    await connection.has(1)
    assert len(database.orders) == 2


async def test_fault_of_a_claim_does_not_take_the_place_of_the_scheduler(dispatcher: Dispatcher, database: Database):
    database.error = RuntimeError("a fault of ours")
    Connection(dispatcher, 1)
    await claims_ended(dispatcher, database)
    database.error, database.tasks = None, 1
    await Connection(dispatcher, 1, name="c2").has(1)


async def test_offers_of_a_connection_that_left_are_handed_to_it_to_be_released(
    dispatcher: Dispatcher, database: Database
) -> None:
    database.gate.clear()
    database.tasks = 1
    connection = Connection(dispatcher, 1)
    await until(lambda: database.at_once == 1)
    dispatcher.unregister("c1")
    database.gate.set()
    await connection.has(1)


async def test_shutting_down_awaits_running_claims_and_starts_none(dispatcher: Dispatcher, database: Database) -> None:
    database.gate.clear()
    database.tasks = 10
    first, second = Connection(dispatcher, 1), Connection(dispatcher, 1, name="c2")
    await until(lambda: database.at_once == 1)
    dispatcher.shut_down()
    database.gate.set()
    await first.has(1)
    await claims_ended(dispatcher, database)
    assert second.offers == []


async def test_an_attempt_that_did_not_end_leaves_the_line_open(dispatcher: Dispatcher, database: Database) -> None:
    """The claim beside its end brought nothing, which says nothing about the work in line."""
    connection = Connection(dispatcher, 0)
    _, outcome = dispatcher.combined_claim({"c1": 1})
    database.tasks = 1
    outcome.set_result(ClaimOutcome((), EmptyReason.NO_WORK, may_have_more=True))
    await connection.has(1)


async def test_a_throttled_application_claims_when_it_is_admitted_and_holds_up_no_other(database: Database) -> None:
    waiting: list[Callable[[], None]] = []
    dispatcher = dispatcher_of(
        database,
        replace(NO_CYCLE, claims_at_once=1, tasks_per_claim_max=1),
        admit=lambda application_id, then: waiting.append(then) if application_id == "a" else then(),
    )
    database.tasks = 9
    busy, quiet = Connection(dispatcher, 3), Connection(dispatcher, 3, name="c2", application="b")
    await quiet.has(3)
    assert len(busy.offers) == 1
    waiting.pop()()
    await busy.has(2)


@pytest.fixture
async def with_reserve(dispatcher: Dispatcher, database: Database) -> Connection:
    """A connection whose slots are busy and whose reserve is empty, in front of the tasks of a slow key."""
    database.tasks, database.is_slow = 10, True
    connection = Connection(dispatcher, 0)
    connection.reserve = 4
    return connection


async def test_a_slow_key_is_claimed_again_only_when_a_slot_is_free(
    dispatcher: Dispatcher, database: Database, with_reserve: Connection
) -> None:
    dispatcher.want("c1", 3)
    await claims_ended(dispatcher, database)

    assert dispatcher.combined_claim({"c1": 4}) is None
    dispatcher.want("c1", 5)

    await with_reserve.has(1)
    assert [order.free_slots for order in database.orders] == [0, 1]


@pytest.mark.parametrize("whose", ["the same connection", "another connection"])
async def test_a_slot_that_becomes_free_during_a_claim_gets_the_slow_keys_task(
    dispatcher: Dispatcher, database: Database, with_reserve: Connection, whose: str
) -> None:
    database.gate.clear()
    dispatcher.want("c1", 4)
    await until(lambda: database.at_once == 1)

    if whose == "the same connection":
        connection = with_reserve
        dispatcher.want("c1", 5)
    else:
        connection = Connection(dispatcher, 1, name="c2")
    database.gate.set()

    await connection.has(1)


def claim_for(dispatcher, handler_ref):
    return dispatcher.combined_claim({}, new_work=[("q", handler_ref)])


class TestClaimsForNewWork:
    @pytest.fixture
    async def waiting(self, dispatcher, database):
        connection = Connection(dispatcher, 2)
        await claims_ended(dispatcher, database)
        return connection

    async def test_an_accepting_transaction_claims_for_the_waiting_worker(self, dispatcher, database, waiting):
        request, outcome = claim_for(dispatcher, RENDER)
        assert claim_for(dispatcher, RENDER) is None  # one claim of an application at a time
        database.tasks = 1
        outcome.set_result(database.claim(request))
        await waiting.has(1)
        await claims_ended(dispatcher, database, 2)

    async def test_it_does_not_overtake_another_application(self, dispatcher, database, waiting):
        Connection(dispatcher, 1, "other", name="c2", application="b")
        assert claim_for(dispatcher, RENDER) is None
        await claims_ended(dispatcher, database, 2)

    async def test_it_needs_a_free_slot_for_the_handler(self, dispatcher, waiting):
        assert claim_for(dispatcher, PREPARE) is None
        dispatcher.want("c1", 0)
        assert claim_for(dispatcher, RENDER) is None


async def test_a_queue_needs_the_events_of_other_nodes_only_after_its_backlog(
    dispatcher: Dispatcher, database: Database
) -> None:
    database.tasks = 2
    Connection(dispatcher, 2)
    await claims_ended(dispatcher, database)
    assert not any(dispatcher.interest(skipped_queues=dispatcher.backlogged_queues()))

    database.free = 0
    dispatcher.want("c1", 1)
    await claims_ended(dispatcher, database, 2)
    interest = dispatcher.interest(skipped_queues=dispatcher.backlogged_queues())
    assert interest.waiting_queues == interest.limited_queues == {"q"}
