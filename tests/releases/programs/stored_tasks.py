"""`before` leaves tasks in every state and dies; `after` checks and finishes them. `steps` adds a waiting parent.

The phases share `tasks.json` and `effects.log` in the working directory.
"""

import json
import os
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from orbit_sdk import Context, Fail, OrbitClient, RetryPolicy, SubmitTask, Worker

PHASE, HAS_STEPS = sys.argv[1], "steps" in sys.argv
SECONDS = 90.0
DAY_MS = 86_400_000
PAYLOAD = {"text": "订单 🚀", "large": 2**60, "list": [1.5, None, True]}
SAVED, EFFECTS = Path("tasks.json"), Path("effects.log")
SAFE = RetryPolicy.safe(initial_backoff_ms=0)
TASKS = {
    "succeeded": SubmitTask("work", "echo", PAYLOAD),
    "failed": SubmitTask("work", "refuse", PAYLOAD),
    "scheduled": SubmitTask("work", "echo", PAYLOAD, delay_ms=DAY_MS),
    "queued": SubmitTask("work", "deployed_later", PAYLOAD, priority=5),
    "running_safe": SubmitTask("work", "hang", PAYLOAD, retry=SAFE),
    "running_once": SubmitTask("work", "hang", PAYLOAD),
}
if HAS_STEPS:
    TASKS["parent"] = SubmitTask("work", "parent", PAYLOAD, retry=SAFE)

orbit = OrbitClient.from_env()
worker = Worker.from_env(queues=["work"], concurrency=4)


@worker.handler("echo")
def echo(ctx: Context, payload: Any) -> Any:
    return payload


@worker.handler("refuse")
def refuse(ctx: Context, payload: Any) -> None:
    raise Fail("NO", "never", details=payload)


@worker.handler("hang")
def hang(ctx: Context, payload: Any) -> int:
    if PHASE == "before":
        threading.Event().wait()
    return ctx.attempt


def charge() -> str:
    with EFFECTS.open("a") as log:
        print(f"charged {PHASE}", file=log)
    return PHASE


def parent(ctx: Context, payload: Any) -> Any:
    # The earliest releases have no `using`.
    once = ctx.using(once=True).step if hasattr(ctx, "using") else partial(ctx.step, once=True)
    charged = once("charge", charge)
    finished = ctx.gather([ctx.child("echo", 1)])
    waiting = ctx.gather([ctx.child("echo", 2), ctx.child("deployed_later", 3)])
    return [charged, finished, waiting]


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + SECONDS
    while not condition():
        assert time.monotonic() < deadline, [(task.handler, task.state) for task in orbit.list_tasks()]
        time.sleep(0.1)


def states(handler: str) -> list[str]:
    return sorted(task.state for task in orbit.list_tasks() if task.handler == handler)


def before() -> None:
    ids = {key: orbit.submit_task(f"plain/{key}", task).task_id for key, task in TASKS.items()}
    definition = orbit.plan_definition(SubmitTask("work", "echo", "planned"), interval_ms=DAY_MS)
    plan = orbit.create_plan("daily", definition)
    worker.start()
    for key in ("succeeded", "failed"):
        orbit.wait_task(ids[key], timeout=SECONDS)
    wait_until(lambda: states("hang") == ["RUNNING", "RUNNING"])
    if HAS_STEPS:
        wait_until(lambda: len(states("deployed_later")) == 2 and states("parent") == ["SCHEDULED"])
        wait_until(lambda: states("echo") == ["SCHEDULED", "SUCCEEDED", "SUCCEEDED", "SUCCEEDED"])
    unchanged = {key: orbit.get_task(ids[key]).raw for key in ("succeeded", "failed", "scheduled", "queued")}
    events = [event.type for event in orbit.task_events(ids["succeeded"])]
    saved = {"ids": ids, "unchanged": unchanged, "events": events, "plan": plan.plan_id, "definition": plan.definition}
    SAVED.write_text(json.dumps(saved))
    os._exit(0)  # without draining, so that two tasks stay RUNNING


def after() -> None:
    saved = json.loads(SAVED.read_text())
    ids = saved["ids"]
    for key, stored in saved["unchanged"].items():
        stored.pop("waiting", None)  # computed for each request
        current = orbit.get_task(ids[key]).raw
        assert is_within(stored, current), (stored, current)
    assert [event.type for event in orbit.task_events(ids["succeeded"])] == saved["events"]
    for key, task in TASKS.items():
        repeated = orbit.submit_task(f"plain/{key}", task)
        assert (repeated.task_id, repeated.deduplicated) == (ids[key], True), key
    assert is_within(saved["definition"], orbit.get_plan(saved["plan"]).definition)

    def result(task_id: str) -> Any:
        task = orbit.wait_task(task_id, timeout=SECONDS)
        assert task.state == "SUCCEEDED", task
        return task.result

    worker.handler("deployed_later")(echo)
    with worker:
        assert result(ids["queued"]) == PAYLOAD
        assert result(ids["running_safe"]) == 2
        wait_until(lambda: orbit.get_task(ids["running_once"]).state == "UNKNOWN")
        assert result(orbit.trigger_plan("now", saved["plan"]).task_id) == "planned"
        if HAS_STEPS:
            assert result(ids["parent"]) == ["before", [1], [2, 3]]
            assert EFFECTS.read_text() == "charged before\n"
            assert states("deployed_later") == ["SUCCEEDED", "SUCCEEDED"], "a child was submitted twice"


def is_within(stored: Any, current: Any) -> bool:
    """Whether two JSON values are equal, except for fields that a later release added."""
    if isinstance(stored, dict) and isinstance(current, dict):
        return all(name in current and is_within(value, current[name]) for name, value in stored.items())
    return bool(stored == current)


if __name__ == "__main__":
    if HAS_STEPS:
        worker.handler("parent", steps=True)(parent)
    {"before": before, "after": after}[PHASE]()
