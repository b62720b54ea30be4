"""A busy node polls less often while its claims lose to those of other nodes."""

from unittest.mock import sentinel

import pytest

from tasks_app.domain.core.claims.values import ClaimOutcome, EmptyReason
from tasks_app.runtime.overload import Load
from workers_app.claiming.spreading import Races
from workers_app.hint_relay import HintRelay
from workers_app.hub import WorkersHub

WON, LOST = ClaimOutcome((sentinel.offer,)), ClaimOutcome((), EmptyReason.NO_WORK)


def polls_in_60_ticks(races: Races) -> int:
    return sum(races.take_poll() for _ in range(60))


def after(*outcomes: ClaimOutcome, expected_work: bool = True) -> Races:
    races = Races()
    races.register("worker")
    for outcome in outcomes:
        races.note("worker", outcome, expected_work=expected_work)
    return races


@pytest.mark.parametrize(
    ("outcomes", "polls"),
    [([], 60), ([LOST], 30), ([LOST] * 100, 12), ([LOST] * 100 + [WON], 60), ([WON] * 100 + [LOST], 30)],
)
def test_lost_races_lengthen_the_pause_and_a_won_one_ends_it(outcomes, polls):
    assert polls_in_60_ticks(after(*outcomes)) == polls


def test_a_claim_that_expected_nothing_or_met_a_limit_has_lost_no_race():
    assert polls_in_60_ticks(after(LOST, expected_work=False)) == 60
    assert polls_in_60_ticks(after(ClaimOutcome((), EmptyReason.QUEUE_LIMIT))) == 60


def test_one_workers_races_do_not_delay_the_tasks_of_another():
    races = after(*[LOST] * 10)
    races.register("other")
    assert polls_in_60_ticks(races) == 60
    races.unregister("other")
    races.note("other", WON, expected_work=True)
    assert polls_in_60_ticks(races) == 12


@pytest.mark.parametrize(
    ("is_busy", "awaited", "polls"), [(True, None, 12), (True, "task", 60), (True, "events", 60), (False, None, 60)]
)
def test_the_hub_skips_polls_only_if_it_is_busy_and_no_client_waits(monkeypatch, is_busy, awaited, polls):
    monkeypatch.setattr("workers_app.telemetry._pools", [])
    relay = HintRelay()
    relay.polled_ids = lambda kind: ["an id"] if kind == awaited else []
    hub = WorkersHub(node_id="here", relay=relay, admit_claim=lambda _, then: then(), load=Load())
    hub.dispatcher.races = after(*[LOST] * 10)
    hub._tail.is_busy = is_busy

    assert sum(hub._take_poll() for _ in range(60)) == polls
