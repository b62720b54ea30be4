"""The fair claim scheduler, bound by bound. `test_scheduler_model.py` drives it at random."""

from collections import Counter
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tasks_app.rules.attempt_items import Claimant
from tasks_app.states import Policy
from tests.workers_app.scheduling import OTHER_HANDLER, PREPARE, RENDER, Node, claimant
from workers_app.claiming.rounds import Pacing
from workers_app.claiming.scheduler import ClaimTurn, Occupancy, SchedulerLimits


def served(turns: list[ClaimTurn]) -> list[object]:
    return [turn.connection_id for turn in turns]


def take_turns(node: Node, count: int, attempts: dict[str, int] | None = None) -> list[ClaimTurn]:
    """So many claims, one after the other. Each comes back full, and there is always more work."""
    turns: list[ClaimTurn] = []
    for _ in range(count):
        (turn,) = node.next(attempts)
        turns.append(turn)
        node.finish(turn, turn.limit)
        node.scheduler.announce_work()
    return turns


def applications(turns: list[ClaimTurn]) -> str:
    return "".join(turn.claimant.application_id for turn in turns)


# -- claim operations in the database at once: 4 per node


def test_a_node_runs_4_claims_at_once() -> None:
    node = Node()
    for number in range(6):
        node.connect(number, claimant(f"app-{number}"), capacity=1)
    turns = node.next()
    assert served(turns) == [0, 1, 2, 3]
    assert node.next() == []
    node.finish(turns[2], 1)
    assert served(node.next()) == [4]


# -- of one application at once: 1; others go on


def test_an_application_has_one_claim_at_once_and_others_continue() -> None:
    node = Node()
    node.connect("a1", claimant("a", "q1"), capacity=1)
    node.connect("a2", claimant("a", "q2"), capacity=1)
    node.connect("a3", claimant("a", "q3", namespace="a/second"), capacity=1)
    node.connect("b1", claimant("b"), capacity=1)
    turns = node.next()
    assert served(turns) == ["a1", "b1"]
    node.finish(turns[0], 0)
    assert served(node.next()) == ["a2"]


# -- a claim that shares the transaction in which attempts of its connection end


def test_the_next_claim_is_that_of_a_connection_whose_slots_are_about_to_be_free() -> None:
    node = Node()
    node.connect("full")
    turn = node.scheduler.take_turn_of("full", 3, node.now)
    assert turn is not None and (turn.connection_id, turn.limit) == ("full", 3)
    assert node.scheduler.take_turn_of("full", 3, node.now) is None, "one claim at once"
    node.request("full", 3)  # they are free now
    node.finish(turn, 3)
    assert node.next() == [], "and taken again"


@pytest.mark.parametrize("other", [claimant("app"), claimant("other")], ids=["the same line", "another application"])
def test_a_waiting_connection_goes_before_one_whose_slots_are_about_to_be_free(other: Claimant) -> None:
    node = Node()
    node.connect("waits", other, capacity=1)
    node.connect("full")
    assert node.scheduler.take_turn_of("full", 3, node.now) is None
    assert served(node.next()) == ["waits"], "nothing is claimed for slots that are not free"


# -- waiting + running claim requests: 128 per node; past that a request waits unqueued for the next cycle


def test_a_throttled_application_gives_up_its_places_to_others() -> None:
    node = Node()
    for number in range(200):
        node.connect(number, claimant("throttled"), capacity=1)
    node.scheduler.set_throttled("throttled", is_throttled=True)
    node.connect("quiet", claimant("quiet"), capacity=1)
    for _ in range(3):
        node.now += 1
        (turn,) = node.next()
        assert turn.connection_id == "quiet"
        node.finish(turn, 0)


def test_a_node_holds_128_requests_and_the_next_waits_unqueued_for_the_next_cycle() -> None:
    node = Node()
    for number in range(130):
        node.connect(number, claimant(f"app-{number}"), capacity=1)
    assert node.scheduler.occupancy == Occupancy(waiting=128, running=0, unqueued=2, empty_answers=0)
    first_cycle = node.probe(answers=1, at_most=200)
    assert first_cycle == list(range(128))
    node.next_cycle()
    assert node.probe(answers=1) == [128, 129]


def test_with_a_single_place_nobody_starves() -> None:
    node = Node(SchedulerLimits(requests_max=1))
    for name in "abcd":
        node.connect(name, claimant(name), capacity=1)
    assert node.probe() == ["a"]
    for _ in range(5):
        node.next_cycle()
        assert sorted(node.probe(), key=str) == ["a", "b", "c", "d"]


# -- unfinished claim requests of one connection: 1


def test_a_connection_has_one_unfinished_request_however_often_it_asks() -> None:
    node = Node()
    node.connect("a", claimant("a", "q1", "q2"), capacity=5)
    node.request("a", 7)
    turn = node.one()
    assert turn.limit == 7
    node.request("a", 9)
    assert node.next() == []
    assert node.scheduler.occupancy == Occupancy(waiting=0, running=1, unqueued=0, empty_answers=0)


# -- order: active applications in turn → queues in turn → connections in the order of their requests


def test_applications_take_turns_whatever_they_bring() -> None:
    node = Node(SchedulerLimits(claims_at_once=1))
    for number in range(20):
        node.connect(f"a{number}", claimant("a", f"a-q{number}", namespace=f"a/{number}"), capacity=1)
    node.connect("b", claimant("b"), capacity=32 * 100)
    assert applications(take_turns(node, 10)) == "ab" * 5


def test_applications_take_turns_and_so_do_their_queues_and_each_queues_connections() -> None:
    node = Node(SchedulerLimits(claims_at_once=1))
    node.connect("A", claimant("shop", "mail"), capacity=1000)
    node.connect("B", claimant("shop", "mail"), capacity=1000)
    node.connect("C", claimant("shop", "pdf"), capacity=1000)
    node.connect("D", claimant("blog", "posts"), capacity=1000)
    assert served(take_turns(node, 8)) == list("ADCDBDCD")


def test_where_turns_coincide_the_application_with_fewer_running_attempts_goes_first() -> None:
    node = Node(SchedulerLimits(claims_at_once=1))
    for name in ("a", "b", "c"):
        node.connect(name, claimant(name), capacity=32 * 50)
    # Still one each per round: fewer running attempts win no further turns.
    assert applications(take_turns(node, 6, {"a": 7, "b": 0, "c": 3})) == "bca" * 2


def test_an_application_saves_up_no_turns_while_it_wants_nothing() -> None:
    node = Node(SchedulerLimits(claims_at_once=1))
    node.connect("a", claimant("a"), capacity=32 * 100)
    node.connect("b", claimant("b"))
    take_turns(node, 20)
    node.request("b", 32 * 100)
    assert applications(take_turns(node, 6)) == "ba" * 3


def test_an_application_gains_no_turns_by_reconnecting() -> None:
    node = Node(SchedulerLimits(claims_at_once=1))
    node.connect("b", claimant("b"), capacity=32 * 100)
    turns = []
    for number in range(20):
        node.connect(f"a{number}", claimant("a"), capacity=1)
        turns += take_turns(node, 1)
        node.scheduler.unregister(f"a{number}")
    assert applications(turns).count("b") >= 10


def test_queues_of_an_application_take_turns_whatever_connections_they_have() -> None:
    node = Node()
    for number in range(5):
        node.connect(f"busy-{number}", claimant("a", "busy"), capacity=32 * 10)
    node.connect("lone", claimant("a", "lone"), capacity=32 * 10)
    assert [turn.queue_ids for turn in take_turns(node, 8)] == [("busy",), ("lone",)] * 4


def test_a_connection_in_an_aged_namespace_takes_turns_over_its_queues() -> None:
    node = Node()
    node.connect("a", claimant("a", "q1", "q2", "q3"), capacity=1000)
    assert [turn.queue_ids for turn in take_turns(node, 6)] == [("q1",), ("q2",), ("q3",)] * 2


def test_a_claim_in_a_strict_namespace_is_for_the_sessions_whole_queue_set() -> None:
    node = Node()
    node.connect("a", claimant("a", "q2", "q1", policy=Policy.STRICT), capacity=5)
    assert node.one().queue_ids == ("q1", "q2")


def test_connections_of_a_queue_are_served_in_request_order() -> None:
    node = Node()
    for name in ("first", "second", "third"):
        node.connect(name)
    for name in ("second", "third", "first"):
        node.request(name, 1)
    assert node.probe(answers=1) == ["second", "third", "first"]


# -- pace of one connection


def probe_with_one_result(node: Node, times: int) -> list[bool]:
    """Claims that each come back short, as long as they are ordered; whether each was counted."""
    counted = []
    for _ in range(times):
        if not (turns := node.next()):
            break
        counted.append(turns[0].is_speculative)
        node.finish(turns[0], 1)
    return counted


def test_a_connection_makes_4_speculative_claims_per_cycle() -> None:
    node = Node()
    node.connect("a", capacity=1000)
    assert probe_with_one_result(node, 10) == [True] * 4
    node.now += 0.999
    assert node.next() == []
    node.now += 0.001
    assert probe_with_one_result(node, 10) == [True] * 4


def test_queues_that_the_pace_leaves_out_are_named_and_served_once_work_is_known() -> None:
    node = Node()
    queues = [f"q{number}" for number in range(10)]
    node.connect("a", claimant("app", *queues), capacity=1)
    node.probe()
    assert node.scheduler.unpolled_queues() == set(queues[4:])
    node.scheduler.announce_work(queue_id="q7")
    assert node.one().queue_ids == ("q7",)


def test_no_queue_is_left_out_by_a_connection_that_has_claims_left_or_wants_nothing() -> None:
    node = Node()
    queues = [f"q{number}" for number in range(10)]
    node.connect("a", claimant("app", *queues), capacity=1)
    assert node.scheduler.unpolled_queues() == set()
    node.probe()
    node.request("a", 0)
    assert node.scheduler.unpolled_queues() == set()


def test_literal_pacing_polls_no_other_queue() -> None:
    node = Node(SchedulerLimits(pacing=Pacing.LITERAL))
    node.connect("a", claimant("app", *"abcdefgh"), capacity=1)
    node.probe()
    assert node.scheduler.unpolled_queues() == set()


def test_a_connection_whose_last_claim_was_full_and_which_has_freed_capacity_claims_again_at_once() -> None:
    node = Node()
    node.connect("a", capacity=2)
    node.finish(node.one(), 2)
    for _ in range(50):
        assert node.next() == []
        node.request("a", 2)
        turn = node.one()
        assert not turn.is_speculative
        node.finish(turn, 2)


def test_a_hint_of_work_is_a_reason_to_claim_uncounted_until_a_claim_comes_back_short() -> None:
    node = Node()
    node.connect("a", capacity=1000)
    assert probe_with_one_result(node, 10) == [True] * 4
    node.scheduler.announce_work(queue_id="app-q")
    turns = []
    for claimed in (32, 32, 7):
        turns.append(node.one())
        node.finish(turns[-1], claimed)
    assert [turn.is_speculative for turn in turns] == [False] * 3
    assert node.next() == []


# -- tasks per claim: min(free capacity, 32)


@pytest.mark.parametrize(("capacity", "limit"), [(1, 1), (31, 31), (32, 32), (33, 32), (1000, 32)])
def test_a_claim_takes_at_most_the_free_capacity_and_32(capacity: int, limit: int) -> None:
    node = Node()
    node.connect("a", capacity=capacity)
    assert node.one().limit == limit


def test_urgent_slots_bound_a_claim_of_a_strict_session() -> None:
    node = Node()
    node.connect("a", claimant("a", policy=Policy.STRICT))
    node.request("a", 40, urgent_capacity=3)
    turn = node.one()
    assert (turn.limit, turn.urgent_limit) == (32, 3)
    node.finish(turn, 2)
    assert node.one().urgent_limit == 1


# -- empty results


def test_connections_of_one_line_share_an_empty_answer_for_a_cycle() -> None:
    node = Node()
    for number in range(10):
        node.connect(number, capacity=1)
    assert node.probe() == [0]
    node.now += 0.999
    node.connect("late", capacity=1)
    assert node.next() == []
    node.now += 0.001
    assert len(node.probe()) == 1


OTHERS = {
    "handlers": claimant("app", "q", handlers=(RENDER, PREPARE)),
    "handler version": claimant("app", "q", handlers=(OTHER_HANDLER,)),
    "resource keys": claimant("app", "q", resource_keys=True),
    "queue": claimant("app", "other"),
    "namespace": claimant("app", "q", namespace="app/other"),
    "queue set": claimant("app", "q", "q2", policy=Policy.STRICT),
}


@pytest.mark.parametrize("other", OTHERS.values(), ids=OTHERS)
def test_lines_that_differ_never_share_an_empty_answer(other: Claimant) -> None:
    node = Node()
    node.connect("a", claimant("app", "q", policy=other.policy), capacity=1)
    assert node.probe() == ["a"]
    node.connect("b", other, capacity=1)
    assert node.probe() == ["b"]


def test_capabilities_are_compared_as_sets() -> None:
    node = Node()
    node.connect("a", claimant("app", "q", handlers=(RENDER, PREPARE)), capacity=1)
    node.connect("b", claimant("app", "q", handlers=(PREPARE, RENDER)), capacity=1)
    assert node.probe() == ["a"]


def test_a_session_without_urgent_slots_shares_no_empty_answer_with_one_that_has() -> None:
    node = Node()
    strict = claimant("a", policy=Policy.STRICT)
    node.connect("full of urgent", strict)
    node.connect("free", strict)
    node.request("full of urgent", 2, urgent_capacity=0)
    assert node.probe() == ["full of urgent"]
    node.request("free", 2)
    assert node.probe() == ["free"]
    node.request("full of urgent", 2, urgent_capacity=1)
    assert node.next() == []  # now it shares the other's answer


def test_at_most_128_empty_answers_are_remembered_and_the_one_used_longest_ago_goes_first() -> None:
    node = Node(SchedulerLimits(claims_per_cycle=1000, requests_max=1000))
    for number in range(128):
        node.connect(number, claimant("a", f"q{number}"), capacity=1)
    assert node.probe(at_most=128) == list(range(128))
    node.connect("also 0", claimant("a", "q0"), capacity=1)  # uses the oldest answer
    assert node.next() == []
    node.connect("new", claimant("a", "new"), capacity=1)
    node.finish(node.one(), 0)
    assert node.scheduler.occupancy.empty_answers == 128
    assert node.one().queue_ids == ("q1",)


def test_a_hint_clears_what_it_touches_at_once_and_nothing_else() -> None:
    node = Node()
    node.connect("a", claimant("a", "q1"), capacity=1)
    node.connect("b", claimant("a", "q2"), capacity=1)
    node.connect("c", claimant("c", "q3"), capacity=1)
    assert set(node.probe()) == {"a", "b", "c"}
    node.scheduler.announce_work(queue_id="q2")
    assert node.scheduler.next_wake_up(node.now) == node.now
    assert node.probe() == ["b"]
    node.scheduler.announce_work(application_id="a")
    assert set(node.probe()) == {"a", "b"}
    node.scheduler.announce_work(namespace_id="c/default")
    assert node.probe() == ["c"]
    node.scheduler.announce_work()
    assert set(node.probe()) == {"a", "b", "c"}


def test_a_hint_leaves_lines_alone_that_could_not_take_the_task() -> None:
    node = Node()
    node.connect("render", claimant("a", "q", handlers=(RENDER,)), capacity=1)
    node.connect("prepare", claimant("a", "q", handlers=(PREPARE,)), capacity=1)
    node.connect("keys", claimant("a", "q", handlers=(PREPARE,), resource_keys=True), capacity=1)
    assert set(node.probe()) == {"render", "prepare", "keys"}
    node.scheduler.announce_work(queue_id="q", handler_ref=PREPARE)
    assert set(node.probe()) == {"prepare", "keys"}
    node.scheduler.announce_work(queue_id="q", handler_ref=PREPARE, resource_key=True)
    assert node.probe() == ["keys"]


# -- Claims that fail, connections that vanish


def test_a_claim_of_which_nothing_was_learned_is_tried_again_in_the_next_cycle() -> None:
    node = Node()
    node.connect("a", capacity=2)
    node.connect("b", capacity=2)
    assert node.probe(answers=None) == ["a", "b"]
    assert node.scheduler.occupancy.empty_answers == 0
    node.next_cycle()
    assert node.one().connection_id == "a"


def test_a_connection_id_may_be_used_again_while_the_claim_of_the_old_one_is_run() -> None:
    node = Node()
    node.connect("a", capacity=100)
    turn = node.one()
    node.scheduler.unregister("a")
    node.connect("a", capacity=3)
    node.finish(turn, 32)
    assert node.one().limit == 3


def test_orders_are_reported_once_and_within_their_limit() -> None:
    node = Node()
    node.connect("a", capacity=2)
    turn = node.one()
    with pytest.raises(ValueError, match="at most 2"):
        node.finish(turn, 3)
    node.finish(turn, 2)
    with pytest.raises(ValueError, match="not running"):
        node.finish(turn, 2)


def test_a_connection_registers_once() -> None:
    node = Node()
    node.connect("a")
    with pytest.raises(ValueError, match="already registered"):
        node.connect("a")
    with pytest.raises(ValueError, match="negative"):
        node.request("a", -1)


def test_nothing_is_kept_of_connections_that_are_gone() -> None:
    node = Node()
    for number in range(20):
        node.connect(number, claimant(f"app-{number}", "q1", "q2"), capacity=40)
    node.probe()
    for number in range(20):
        node.scheduler.unregister(number)
    scheduler = node.scheduler
    waitlists, requests = scheduler._waitlists, scheduler._requests
    kept = [scheduler._connections, waitlists._by_key, waitlists._by_location]
    kept += [waitlists.suspended, requests.pending, waitlists._paced, requests.unqueued, scheduler._running]
    assert [len(one) for one in (*kept, scheduler._round_robin.applications)] == [0] * 9


# -- Wake-ups and shutting down


def test_a_node_wakes_up_at_the_next_cycle_while_somebody_rests_and_not_at_all_otherwise() -> None:
    node = Node()
    assert node.scheduler.next_wake_up(node.now) is None
    node.connect("a")
    assert node.scheduler.next_wake_up(node.now) is None
    node.request("a", 1)
    assert node.scheduler.next_wake_up(node.now) == node.now
    node.now += 0.25
    node.probe()
    assert node.scheduler.next_wake_up(node.now) == 1001.0
    node.now = 1001.0
    assert node.one().connection_id == "a"


def test_shutting_down_cancels_what_waits_and_awaits_what_runs() -> None:
    node = Node()
    node.connect("a", claimant("a"), capacity=100)
    node.connect("b", claimant("a"), capacity=100)
    turn = node.one()
    node.scheduler.shut_down()
    assert node.scheduler.occupancy == Occupancy(waiting=0, running=1, unqueued=0, empty_answers=0)
    node.request("b", 5)
    node.finish(turn, 32)
    node.next_cycle()
    assert node.next() == []
    assert node.scheduler.occupancy.running == 0
    assert node.scheduler.next_wake_up(node.now) is None


def test_shutting_down_cancels_unqueued_and_paced_requests_too() -> None:
    node = Node(SchedulerLimits(requests_max=1, claims_per_cycle=1))
    node.connect("paced", claimant("a"), capacity=100)
    node.finish(node.one(), 32)
    node.connect("placed", claimant("b"), capacity=1)
    node.connect("unqueued", claimant("c"), capacity=1)
    assert node.scheduler.occupancy == Occupancy(waiting=1, running=0, unqueued=2, empty_answers=0)
    node.scheduler.shut_down()
    assert node.scheduler.occupancy == Occupancy(waiting=0, running=0, unqueued=0, empty_answers=0)


# -- Fairness as a property


@given(
    connections=st.lists(
        st.tuples(st.sampled_from("abcd"), st.lists(st.sampled_from(["q1", "q2", "q3"]), min_size=1, unique=True)),
        min_size=1,
        max_size=12,
    ),
    at_once=st.integers(1, 4),
    attempts=st.dictionaries(st.sampled_from("abcd"), st.integers(0, 5)),
    choices=st.binary(min_size=40, max_size=40),
)
def test_more_queues_or_connections_win_no_further_turns_and_nobody_starves(
    connections: list[tuple[str, list[str]]], at_once: int, attempts: dict[str, int], choices: bytes
) -> None:
    """All applications have requests waiting all the time; claims end in any order, but none is held for ever."""
    node = Node(SchedulerLimits(claims_at_once=at_once, claims_per_cycle=10_000))
    names = {name for name, _ in connections}
    for number, (name, queues) in enumerate(connections):
        node.connect(number, claimant(name, *(f"{name}/{queue}" for queue in queues)), capacity=32 * 1000)
        node.connect(f"{number} too", claimant(name, f"{name}/{queues[0]}"), capacity=32 * 1000)
    history: list[str] = []
    running: list[ClaimTurn] = []
    for choice in choices * 3:
        for turn in node.next(attempts):
            history.append(turn.claimant.application_id)
            running.append(turn)
        node.finish(running.pop(choice % len(running)), 32)
    if at_once == 1:
        for mine in names:
            places = [place for place, name in enumerate(history) if name == mine]
            for before, after in pairwise([-1, *places]):
                assert max(Counter(history[before + 1 : after]).values(), default=0) <= 2
        counts = [history.count(name) for name in names]
        assert max(counts) - min(counts) <= 1
    else:
        assert set(history[: 2 * len(names) + at_once]) >= names


@given(
    answers=st.lists(st.sampled_from([0, 1, "full", None]), min_size=1, max_size=80),
    hints=st.binary(min_size=80, max_size=80),
    queues=st.integers(1, 5),
)
def test_probing_without_a_hint_of_work_never_exceeds_the_pace(
    answers: list[int | str | None], hints: bytes, queues: int
) -> None:
    node = Node()
    node.connect("a", claimant("a", *(f"q{number}" for number in range(queues))), capacity=1000)
    claims: Counter[int] = Counter()
    for answer, hint in zip(answers, hints, strict=False):
        if hint % 2:
            node.scheduler.announce_work(is_certain=False)
        for turn in node.next():
            claims[int(node.now)] += 1
            node.finish(turn, turn.limit if answer == "full" else answer)  # type: ignore[arg-type]
        node.now += 0.1
    assert max(claims.values()) <= 4
