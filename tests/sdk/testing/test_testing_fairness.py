"""Fairness keys and debounce in the in-memory Orbit: the cases that need its clock or its store.

tests/system/sdk/test_fairness_contract.py has the cases that also run on a real node.
"""

import secrets
from collections import Counter
from datetime import timedelta
from typing import Any

from orbit_sdk import App, Config, Debounce, OrbitClient, RetryPolicy, StartRate, SubmitTask, TaskState
from orbit_sdk.testing import InMemoryOrbit, orbit_in_memory
from orbit_sdk.testing.simulation.dispatch import start_next
from orbit_sdk.worker.handling.handlers import Handlers


def submit(orbit: OrbitClient, keys: str, **fields: Any) -> list[str]:
    """One task for each character, which is its payload and its fairness key."""
    tasks = [SubmitTask("reports", "note", key, fairness_key=key, **fields) for key in keys]
    return [orbit.submit_task(secrets.token_hex(8), task).task_id for task in tasks]


def run(orbit: InMemoryOrbit, limit: int | None = None) -> str:
    """The payloads of the tasks that ran, in order."""
    started: list[str] = []
    handlers = Handlers()
    handlers.add(lambda ctx, payload: started.append(payload), name="note", version="v1")
    orbit.run_pending(handlers, limit=limit)
    return "".join(started)


def occupy(orbit: InMemoryOrbit, slots: int) -> str:
    """Start tasks that keep running, and return their keys."""
    started = [start_next(orbit.store, lambda task: True) for _ in range(slots)]
    return "".join(task.fairness_key for task in started if task is not None)


def test_busy_keys_hold_slots_by_weight_and_a_newcomer_goes_first(orbit: InMemoryOrbit) -> None:
    orbit.set_queue_key("reports", "b", weight=3)
    submit(orbit, "a" * 9 + "b" * 9)
    assert Counter(occupy(orbit, 8)) == {"a": 2, "b": 6}

    submit(orbit, "ccc")
    assert occupy(orbit, 2) == "cc"


def test_a_key_at_its_limit_waits_until_a_task_stops_running(orbit: InMemoryOrbit) -> None:
    orbit.update_queue("reports", "1", key_max_running=1)
    first, second = submit(orbit, "aa")
    assert occupy(orbit, 2) == "a"
    assert orbit.get_task(second).waiting.reason == "KEY_LIMIT"

    orbit.become_unknown(first)
    assert run(orbit) == "a"


def test_an_idle_or_paused_key_saves_no_credit(orbit: InMemoryOrbit) -> None:
    orbit.set_queue_key("reports", "c", paused=True)
    submit(orbit, "b" + "a" * 9 + "ccc")
    assert run(orbit, 7) == "baaaaaa"

    submit(orbit, "bbb")
    orbit.set_queue_key("reports", "c")
    assert run(orbit) == "cabcabcab"


def test_under_strict_only_keys_with_the_highest_priority_compete() -> None:
    orbit = InMemoryOrbit(queues=["reports"], policy="STRICT")
    orbit.set_queue_key("reports", "d", paused=True)
    submit(orbit, "a")
    submit(orbit, "bbcc", priority=1)
    submit(orbit, "d", priority=2)
    assert run(orbit) == "bcbca"


def test_the_start_rate_of_a_key_refills_with_the_clock(orbit: InMemoryOrbit) -> None:
    orbit.set_queue_key("reports", "a", start_rate=StartRate(2, per_ms=7_200_000))
    submit(orbit, "a" * 6)
    assert run(orbit) == "aa"
    orbit.advance(3600)
    assert run(orbit) == "a"
    orbit.advance(36_000)
    assert run(orbit) == "aa"


def test_a_faster_start_rate_applies_from_the_time_of_the_change(orbit: InMemoryOrbit) -> None:
    orbit.set_queue_key("reports", "a", start_rate=StartRate(1, per_ms=36_000_000))
    submit(orbit, "aa")
    assert run(orbit) == "a"
    orbit.advance(3600)

    orbit.set_queue_key("reports", "a", start_rate=StartRate(1, per_ms=3_600_000))

    assert run(orbit) == ""
    orbit.advance(3600)
    assert run(orbit) == "a"


def test_a_steady_burst_runs_at_max_wait_and_the_next_burst_starts_again(orbit: InMemoryOrbit) -> None:
    ran = []
    for name in "abcdef":
        submit(orbit, name, debounce=Debounce("index", 1000, max_wait=2000))
        orbit.advance(700)
        ran.append(run(orbit))
    assert ran == ["", "", "c", "", "", "f"]


def test_a_task_that_has_started_is_not_replaced_while_it_waits_for_a_retry(orbit: InMemoryOrbit) -> None:
    options = {"debounce": Debounce("index", 10), "retry": RetryPolicy.safe()}
    (first,) = submit(orbit, "a", **options)
    orbit.advance(10)
    occupy(orbit, 1)
    orbit.store.lose_worker(orbit.store.task(first))

    submit(orbit, "b", **options)

    assert orbit.get_task(first).state is TaskState.READY


def test_scheduled_runs_have_the_key_and_are_not_debounced() -> None:
    app = App(Config(default_queue="reports"))

    @app.task(schedule=timedelta(hours=1), fairness_key="system", debounce=Debounce("tick", 10))
    def tick() -> None: ...

    with orbit_in_memory() as orbit:
        orbit.advance(7200)
        assert orbit.run_pending(app) == 2
        assert [task.fairness_key for task in orbit.list_tasks()] == ["system", "system"]
