"""A state machine that compares the scheduler with its model."""

from collections.abc import Hashable
from itertools import chain, permutations, product

from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, consumes, initialize, invariant, precondition, rule

from tasks_app.rules.attempt_items import Claimant
from tasks_app.states import Policy
from tests.workers_app.scheduling import OTHER_HANDLER, PREPARE, RENDER, ModelScheduler, claimant
from workers_app.claiming.rounds import Pacing
from workers_app.claiming.scheduler import ClaimScheduler, ClaimTurn, SchedulerLimits

APPLICATIONS = ("a", "b", "c")
QUEUES = ("q1", "q2", "q3")
NAMESPACES = [(application, policy, f"{application}/{policy}") for application, policy in product(APPLICATIONS, Policy)]
# Whole values are listed beforehand: drawing them part by part would take most of the time.
CLAIMANTS = [
    claimant(
        application,
        *(f"{namespace}/{queue}" for queue in queues),
        policy=policy,
        namespace=namespace,
        handlers=handlers,
        resource_keys=resource_keys,
    )
    for application, policy, namespace in NAMESPACES
    for queues in chain.from_iterable(permutations(QUEUES, size) for size in (1, 2, 3))
    for handlers, resource_keys in product([(RENDER,), (PREPARE,), (RENDER, PREPARE)], [False, True])
]
ATTEMPTS = [
    {name: count for name, count in zip(APPLICATIONS, counts, strict=True) if count is not None}
    for counts in product([None, 0, 1, 2], repeat=3)
]
SCOPES = [
    scope
    for (application, _, namespace), queue in product(NAMESPACES, QUEUES)
    for scope in (
        {"queue": f"{namespace}/{queue}"},
        {"namespace": namespace},
        {"application": application},
        {},
        {"queue": f"{namespace}/{queue}", "namespace": "z/AGED"},
    )
]


class SchedulerAgainstModel(RuleBasedStateMachine):
    connections = Bundle("connections")

    @initialize(
        requests_max=st.integers(1, 6),
        at_once=st.integers(1, 3),
        per_cycle=st.integers(1, 3),
        remembered=st.integers(1, 4),
        pacing=st.sampled_from(Pacing),
    )
    def start(self, requests_max: int, at_once: int, per_cycle: int, remembered: int, pacing: Pacing) -> None:
        self.limits = SchedulerLimits(
            claims_at_once=at_once,
            requests_max=requests_max,
            claims_per_cycle=per_cycle,
            tasks_per_claim_max=4,
            empty_answers_max=remembered,
            pacing=pacing,
        )
        self.now = 50.0
        self.scheduler = ClaimScheduler(self.limits)
        self.scheduler.take_turns(self.now)
        self.model = ModelScheduler(self.limits, self.now)
        self.turns: list[ClaimTurn] = []
        self.alive: dict[Hashable, Claimant] = {}
        self.numbers = 0
        self.counted: dict[tuple[Hashable, int], int] = {}

    @rule(target=connections, who=st.sampled_from(CLAIMANTS), capacity=st.integers(0, 6))
    def connect(self, who: Claimant, capacity: int) -> Hashable:
        self.numbers += 1
        connection = f"c{self.numbers}"
        self.alive[connection] = who
        self.scheduler.register(connection, who)
        self.model.register(connection, who)
        if capacity:
            self.ask(connection, capacity, None)
        return connection

    @rule(connection=consumes(connections))
    def vanish(self, connection: Hashable) -> None:
        del self.alive[connection]
        self.scheduler.unregister(connection)
        self.model.unregister(connection)

    @rule(
        connection=connections,
        capacity=st.integers(0, 6),
        urgent=st.none() | st.integers(0, 2),
        seconds=st.sampled_from([0.0, 0.1]),
    )
    def request(self, connection: Hashable, capacity: int, urgent: int | None, seconds: float) -> None:
        self.now += seconds
        self.ask(connection, capacity, urgent)

    def ask(self, connection: Hashable, capacity: int, urgent: int | None) -> None:
        self.scheduler.request(connection, capacity, self.now, urgent_capacity=urgent)
        self.model.request(connection, capacity, self.now, urgent)

    @rule(attempts=st.sampled_from(ATTEMPTS), seconds=st.sampled_from([0.0, 0.0, 0.3, 1.0, 2.5]))
    def run_next(self, attempts: dict[str, int], seconds: float) -> None:
        self.now += seconds
        wakes_at = self.scheduler.next_wake_up(self.now)
        turns = self.scheduler.take_turns(self.now, attempts)
        assert not turns or (wakes_at is not None and wakes_at <= self.now)
        self.are_run(turns, self.model.next(self.now, attempts))

    @rule(connection=connections, capacity=st.integers(1, 6))
    def run_next_beside_an_end(self, connection: Hashable, capacity: int) -> None:
        turn = self.scheduler.take_turn_of(connection, capacity, self.now)
        expected = self.model.next_of(connection, capacity, self.now, {})
        self.are_run([] if turn is None else [turn], [] if expected is None else [expected])

    def are_run(self, turns: list[ClaimTurn], expected: list[tuple[Hashable, object, int, bool]]) -> None:
        assert [(turn.connection_id, turn.queue_ids, turn.limit, turn.is_speculative) for turn in turns] == expected
        for turn in turns:
            assert 1 <= turn.limit <= self.limits.tasks_per_claim_max
            assert turn.urgent_limit is None or 0 <= turn.urgent_limit <= turn.limit
            who = self.alive[turn.connection_id]
            assert set(turn.queue_ids) <= set(who.queue_ids)
            assert turn.claimant == who
            key = (turn.connection_id, self.model.cycle)
            self.counted[key] = self.counted.get(key, 0) + turn.is_speculative
            assert self.counted[key] <= self.limits.claims_per_cycle
        self.turns += turns

    @precondition(lambda self: self.turns)
    @rule(
        which=st.integers(0, 5),
        answer=st.sampled_from(["full", "some", "none", "none", "failed"]),
        exhausted=st.booleans(),
        seconds=st.sampled_from([0.0, 0.2, 1.0]),
    )
    def finish(self, which: int, answer: str, exhausted: bool, seconds: float) -> None:
        self.now += seconds
        turn = self.turns.pop(which % len(self.turns))
        claimed = {"full": turn.limit, "some": turn.limit // 2, "none": 0, "failed": None}[answer]
        if claimed is None:
            self.scheduler.claim_failed(turn, self.now)
        else:
            self.scheduler.claim_committed(turn, claimed, self.now, exhausted=exhausted)
        self.model.finished(turn.connection_id, claimed, self.now, exhausted)

    @rule(
        scope=st.sampled_from(SCOPES),
        handler=st.sampled_from([None, None, None, RENDER, PREPARE, OTHER_HANDLER]),
        resource_key=st.booleans(),
        known=st.booleans(),
    )
    def hint(self, scope: dict[str, str], handler: int | None, resource_key: bool, known: bool) -> None:
        named = {f"{kind}_id": name for kind, name in scope.items()}
        self.scheduler.announce_work(**named, handler_ref=handler, resource_key=resource_key, is_certain=known)
        self.model.clear(scope, handler, resource_key, known)

    @invariant()
    def bounds_hold(self) -> None:
        running, occupancy = self.turns, self.scheduler.occupancy
        assert len(running) <= self.limits.claims_at_once
        assert len({turn.claimant.application_id for turn in running}) == len(running)
        assert len({turn.connection_id for turn in running}) == len(running)
        assert occupancy.waiting + occupancy.running <= self.limits.requests_max
        assert occupancy.empty_answers <= self.limits.empty_answers_max
        assert occupancy.running == len(self.model.running)
        assert occupancy.waiting == sum(1 for connection in self.model.places if connection.state == "placed")
        assert occupancy.unqueued == len(self.model.unqueued)
        assert occupancy.empty_answers == len(self.model.empty)

    @invariant()
    def nobody_with_free_capacity_is_forgotten(self) -> None:
        if self.model.places or self.model.unqueued:
            assert self.scheduler.next_wake_up(self.now) is not None
