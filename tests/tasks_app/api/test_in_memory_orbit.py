"""The in-memory Orbit and the server get the same random operations, and must agree after each one.

The differences in docs/reference/testing.md are left out. `ORBIT_TEST_LONG=1` runs more seeds.
"""

import itertools
import os
import random
from collections.abc import Callable
from dataclasses import fields, is_dataclass, replace
from typing import Any

import pytest

from orbit_sdk import ApiError, Debounce, RetryMode, RetryPolicy, SubmitTask
from tasks_app.databases.transactions import reading
from tasks_app.domain.core.sweeps.selection import BatchSelector
from tasks_app.domain.workflows.waits import IDLE_RESTARTS_FREE
from tasks_app.instants import from_datetime, to_datetime
from tests.support.sdk.two_orbits import PLAIN, QUEUE, RECONCILE_AFTER_SECONDS, RECONCILING, Clock, InMemory, OnServer
from tests.tasks_app import factories as f

SEEDS = range(150 if os.environ.get("ORBIT_TEST_LONG") else 6)
OPERATIONS = 100
DAY_MS = 86_400_000
# The message and step of a task's error are compared in its history, and its retry policy by its effects.
NOT_COMPARED = {"raw", "queue_id", "request_id", "waiting", "retry", "message", "details"}


@pytest.fixture
def clock(database: None, monkeypatch: pytest.MonkeyPatch, settings: Any) -> Clock:
    """The server's clock, which only the test moves. Backoff has no jitter, and no lease expires by itself."""
    clock = Clock(f.now())
    with reading() as tx:
        monkeypatch.setattr(type(tx.dialect), "now_us_sql", None)
    monkeypatch.setattr("tasks_app.databases.transactions.process_now_us", lambda: clock.now_us)
    monkeypatch.setattr("tasks_app.domain.core.sweeps.sweeps._selector", BatchSelector())
    monkeypatch.setattr("tasks_app.domain.merging.stopping_tasks.RECHECK_US", 0)
    monkeypatch.setattr("tasks_app.contract.limits.JITTER_RATIO", 0)
    settings.ORBIT = replace(settings.ORBIT, lease_ms=DAY_MS, finish_grace_ms=DAY_MS, max_losses=100)
    return clock


@pytest.mark.parametrize("seed", SEEDS)
def test_random_operations_have_the_same_effects(clock: Clock, seed: int) -> None:
    print(f"Seed {seed}:")
    both = Both(clock, "STRICT" if seed % 2 else "AGED")
    operations = RandomOperations(both, seed)
    for _ in range(OPERATIONS):
        operations.apply_one()
    both.compare_histories()


@pytest.mark.each_engine
@pytest.mark.parametrize(("stop", "ends"), [("cancel", ["CANCELED"] * 2), ("deadline", ["READY", "EXPIRED"])])
def test_an_operators_retry_overrides_only_a_deadline(clock: Clock, stop: str, ends: list[str]) -> None:
    both = Both(clock, "AGED")
    for task in map(Number, range(2)):
        both.do("submit_task", f"key-{task}", SubmitTask(QUEUE, RECONCILING, {}, expires_in_ms=60_000))
        both.do("start")
        if stop == "cancel":
            both.do("cancel_task", task, both.tasks[task]["revision"])
        both.do("lose", task)
    both.advance(60 if stop == "deadline" else RECONCILE_AFTER_SECONDS)

    both.do("reconcile_task", Number(0), both.tasks[0]["revision"], "RETRY", "checked")
    both.do("inquire", "NOT_DONE")

    assert [task["state"] for task in both.tasks] == ends


@pytest.mark.each_engine
def test_an_inquiry_does_not_restart_the_child_of_a_canceled_task(clock: Clock) -> None:
    both, parent, child = Both(clock, "AGED"), Number(0), Number(1)
    both.do("submit_task", "parent", SubmitTask(QUEUE, PLAIN, {}))
    both.do("start")
    both.do("submit_task", "child", SubmitTask(QUEUE, RECONCILING, {}, parent_task_id=parent, parent_fencing_token="1"))
    both.do("start")
    both.do("lose", child)
    both.do("cancel_task", parent, both.tasks[parent]["revision"], children=True)
    both.advance(RECONCILE_AFTER_SECONDS)

    both.do("inquire", "NOT_DONE")

    assert both.tasks[child]["state"] == "CANCELED"


@pytest.mark.each_engine
@pytest.mark.parametrize(
    ("key", "end"), [({"unique_key": "u"}, "RUNNING"), ({"debounce": Debounce("d", 1)}, "CANCELED")]
)
def test_a_call_after_an_unknown_task_runs_first(clock: Clock, key: dict[str, Any], end: str) -> None:
    both, old, new = Both(clock, "AGED"), Number(0), Number(1)
    both.do("submit_task", "old", SubmitTask(QUEUE, PLAIN, {}, **key))
    both.advance(1)
    both.do("start")
    both.do("lose", old)
    both.do("submit_task", "new", SubmitTask(QUEUE, PLAIN, {}, **key))
    both.advance(1)
    both.do("start")
    both.do("reconcile_task", old, both.tasks[old]["revision"], "RETRY", "checked")
    both.do("start")
    assert both.tasks[old]["state"] != "RUNNING"

    both.do("finish", new, "SUCCEEDED", result="1")
    both.advance(30)
    both.do("start")

    assert [task["state"] for task in both.tasks] == [end, "SUCCEEDED"]


@pytest.mark.each_engine
def test_a_debounced_task_waits_for_the_one_that_runs(clock: Clock) -> None:
    both = Both(clock, "AGED")
    for key in ("old", "new"):
        both.do("submit_task", key, SubmitTask(QUEUE, PLAIN, {}, debounce=Debounce("d", 1)))
        both.advance(1)
        both.do("start")

    assert [task["state"] for task in both.tasks] == ["RUNNING", "READY"]


@pytest.mark.each_engine
def test_cancels_and_signals_reach_the_latest_replay(clock: Clock) -> None:
    both, original = Both(clock, "AGED"), Number(0)
    both.do("submit_task", "key", SubmitTask(QUEUE, PLAIN, {}))
    for task in map(Number, range(2)):
        both.do("signal_task", "paid", original, "paid", 7)
        both.do("cancel_task", original, both.tasks[original]["revision"])
        both.do("replay_task", f"replay-{task}", task, steps=False)

    both.do("signal_task", "paid", original, "paid", 8)
    both.do("cancel_task_tree", original)

    assert [task["state"] for task in both.tasks] == ["CANCELED"] * 3


@pytest.mark.each_engine
@pytest.mark.parametrize(("beyond_a_day", "state"), [(0, "SUCCEEDED"), (RECONCILE_AFTER_SECONDS, "UNKNOWN")])
def test_inquiries_end_a_day_after_reconcile_after(clock: Clock, beyond_a_day: int, state: str) -> None:
    both = Both(clock, "AGED")
    both.do("submit_task", "key", SubmitTask(QUEUE, RECONCILING, {}))
    both.do("start")
    both.do("lose", Number(0))
    both.advance(DAY_MS // 1000 + beyond_a_day)
    both.do("inquire", "UNDECIDED")

    both.do("inquire", "DONE")

    assert both.tasks[0]["state"] == state


@pytest.mark.parametrize(("days", "accepted"), [(3650, 1), (3651, 0)])
def test_a_start_time_is_at_most_3650_days_ahead(clock: Clock, days: int, accepted: int) -> None:
    both = Both(clock, "AGED")
    available_at = to_datetime(clock.now_us + days * DAY_MS * 1000)

    both.do("submit_task", "key", SubmitTask(QUEUE, PLAIN, {}, available_at=available_at))

    assert len(both.tasks) == accepted


class Number(int):
    """Names a task by the order of acceptance, because its ID differs between the two."""


class Both:
    """Applies operations to both, and prints them for the report of a failure."""

    def __init__(self, clock: Clock, policy: str) -> None:
        self.clock, self.policy = clock, policy
        self.server, self.memory = OnServer(policy), InMemory(policy, clock)
        self.tasks: list[dict[str, Any]] = []
        self._ids: dict[object, list[str]] = {self.server: [], self.memory: []}

    def advance(self, seconds: int) -> None:
        print(f"  {seconds} s pass")
        self.clock.now_us += seconds * f.SECOND
        self.do("maintain")

    def do(self, name: str, *args: Any, **options: Any) -> Any:
        """Calls a method of the worker or of the client."""
        print(f"  {name} {args} {options}")
        expected, self.tasks = self._apply(self.server, name, args, options)
        answer, tasks = self._apply(self.memory, name, args, options)
        assert answer == expected
        for in_memory, on_server in zip(tasks, self.tasks, strict=True):
            assert in_memory == on_server, f"task {on_server['task_id']}"
        return answer

    def compare_histories(self) -> None:
        for number in range(len(self.tasks)):
            assert self._history(self.memory, number) == self._history(self.server, number), f"task {number}"

    def _apply(self, orbit: Any, name: str, args: Any, options: Any) -> tuple[Any, list[dict[str, Any]]]:
        method = getattr(orbit if hasattr(orbit, name) else orbit.client, name)
        try:
            answer = method(*(self._with_ids(orbit, value) for value in args), **options)
        except ApiError as refusal:
            answer = refusal.code
        orbit.maintain()
        tasks = list(orbit.client.list_tasks(page_size=OPERATIONS))[::-1]
        self._ids[orbit] = [task.task_id for task in tasks]
        return self._comparable(orbit, answer), self._comparable(orbit, tasks)

    def _with_ids(self, orbit: Any, value: Any) -> Any:
        if isinstance(value, dict):
            return {self._with_ids(orbit, task): revision for task, revision in value.items()}
        if isinstance(value, SubmitTask):
            return replace(value, parent_task_id=self._with_ids(orbit, value.parent_task_id))
        return self._ids[orbit][value] if isinstance(value, Number) else value

    def _comparable(self, orbit: Any, value: Any) -> Any:
        if isinstance(value, list | tuple):
            return [self._comparable(orbit, item) for item in value]
        if not is_dataclass(value):
            return Number(self._ids[orbit].index(value)) if value in self._ids[orbit] else value
        names = {one.name for one in fields(value)} - NOT_COMPARED
        return {name: self._comparable(orbit, getattr(value, name)) for name in names}

    def _history(self, orbit: Any, number: int) -> dict[str, Any]:
        client, task_id = orbit.client, self._ids[orbit][number]
        task = client.get_task(task_id)
        error = task.raw.get("error", {})
        open_step = error.get("details", {}).get("step")
        return {
            "outcome": (task.result, error.get("message"), error.get("cause"), open_step),
            "attempts": [(one.state, one.error, one.finished_at) for one in client.task_attempts(task_id)],
            "steps": {one.name: (one.state, one.result) for one in client.task_steps(task_id)},
            "events": orbit.events(task_id),
        }


class RandomOperations:
    """Mostly chooses operations that suit a task's state, so that runs get far. The others must be refused alike."""

    def __init__(self, both: Both, seed: int) -> None:
        self._both, self._do = both, both.do
        self._random = random.Random(seed)
        self._keyed: list[tuple[str, str, tuple[Any, ...], dict[str, Any]]] = []
        self._open_steps: dict[Number, str] = {}
        self._serial = itertools.count()

    def apply_one(self) -> None:
        unfinished = [task for task in self._both.tasks if task["finished_at"] is None]
        if len(unfinished) < 2 and (not self._both.tasks or self._one_of(True, False)):
            self._submit()
            return
        task = self._one_of(*self._one_of(*[unfinished or self._both.tasks] * 4, self._both.tasks))
        requests = [self._cancel, self._resolve, self._replay, self._dismiss, self._run_now, self._signal]
        suitable: dict[str, list[Callable[[Any], None]]] = {
            "SCHEDULED": [self._run_now, self._signal, self._pass_time],
            "READY": [self._start],
            "RUNNING": [*[self._finish] * 4, self._lose, self._lose, self._cancel, self._step, self._submit_child],
            "UNKNOWN": [self._resolve, self._resolve, self._inquire],
        }
        general = [self._pass_time, self._pass_time, self._submit, self._repeat, self._change_queue, self._act_on_many]
        for_state = suitable.get(task["state"], [self._replay, self._dismiss])
        self._one_of(*self._one_of(*[for_state] * 6, general, general, requests))(task)

    def _one_of(self, *values: Any) -> Any:
        return self._random.choice(values)

    def _seen(self, task: Any) -> tuple[Number, str]:
        return task["task_id"], self._one_of(*[task["revision"]] * 9, "1")

    def _do_with_key(self, name: str, *args: Any, **options: Any) -> None:
        # Only the server refuses a replay's key for other options that give the same submission.
        reused = "-".join(["reused", *options])
        key = self._one_of(*[f"key-{next(self._serial)}"] * 5, reused)
        self._keyed.append((name, key, args, options))
        self._do(name, key, *args, **options)

    def _repeat(self, task: Any) -> None:
        name, key, args, options = self._one_of(*self._keyed)
        self._do(name, key, *args, **options)

    def _submit(self, task: Any = None, **options: Any) -> None:
        unique = {} if "parent_task_id" in options else {"unique_key": "u"}
        options |= self._one_of({}, {}, {"delay_ms": 4000}, unique, unique, {"debounce": Debounce("d", 4, 6)})
        if (mode := self._one_of(*RetryMode, RetryMode.SAFE)) is not RetryMode.NEVER:
            options["retry"] = RetryPolicy(mode, self._one_of(1, 2, 4), self._one_of(0, 2000, 10_000))
        options["expires_in_ms"] = self._one_of(None, None, 4000, 12_000)
        options["priority"] = self._one_of(None, 0, 1, 2)
        self._do_with_key("submit_task", SubmitTask(QUEUE, self._one_of(PLAIN, PLAIN, RECONCILING), {}, **options))

    def _submit_child(self, task: Any) -> None:
        self._submit(parent_task_id=task["task_id"], parent_fencing_token=str(task["attempts"]))

    def _pass_time(self, task: Any) -> None:
        self._both.advance(self._one_of(2, 2, 4, 10, 40))

    def _start(self, task: Any) -> None:
        started = self._do("start")
        self._open_steps.pop(started, None)
        if started is None:
            self._do("set_queue", paused=False, max_running=None)

    def _step(self, task: Any) -> None:
        number = task["task_id"]
        if number in self._open_steps:
            self._do("step", number, self._open_steps.pop(number), self._one_of("DONE", "UNDONE"))
        else:
            self._open_steps[number] = f"step-{next(self._serial)}"
            self._do("step", number, self._open_steps[number], "BEGUN")

    def _finish(self, task: Any) -> None:
        now_us = self._both.clock.now_us
        retry = self._one_of({}, {}, {"retryable": False}, {"retry_requested": True}, {"retry_after_ms": 6000})
        reports = [*[("FAILED", {"code": "BROKEN", **retry})] * 3, ("UNKNOWN", {"code": "NO_ANSWER"})]
        if task["cancel_requested"] or (task["deadline_at"] and from_datetime(task["deadline_at"]) <= now_us):
            reports += [("CANCELED", {})] * 2
        if task["task_id"] not in self._open_steps:
            reports.append(("SUCCEEDED", {"result": "1"}))
        if task["task_id"] not in self._open_steps and task["attempts"] <= IDLE_RESTARTS_FREE:
            sleep = {"until": now_us + self._one_of(-2, 4, 20) * f.SECOND}
            wait = self._one_of(sleep, {"signals": ["go"]}, {"signals": ["go"], **sleep}, {"children": True})
            reports += [*[("WAITING", {"wait": wait})] * 2, ("WAITING", {"wait": sleep, "code": "RETRY"})]
        outcome, options = self._one_of(*reports)
        self._do("finish", task["task_id"], outcome, **options)

    def _lose(self, task: Any) -> None:
        self._do("lose", task["task_id"])

    def _inquire(self, task: Any) -> None:
        self._do("inquire", self._one_of("DONE", "NOT_DONE", "NOT_DONE", "NOT_DONE", "FAILED", "UNDECIDED"))

    def _cancel(self, task: Any) -> None:
        if task["cancel_requested"] and task["state"] not in ("RUNNING", "CANCELED"):
            return  # Only the server refuses this repeat. A new refusal in memory would break users' tests.
        self._do("cancel_task", *self._seen(task), children=self._one_of(True, False))

    def _resolve(self, task: Any) -> None:
        decision, options = self._one_of(
            *[("RETRY", {})] * 3,
            ("CONTINUE", {"step": self._open_steps.get(task["task_id"], "absent"), "result": 2}),
            ("SUCCEEDED", {"result": 2}),
            ("FAILED", self._one_of({}, {"error": {"code": "DECLINED", "message": "no"}})),
        )
        self._do("reconcile_task", *self._seen(task), decision, "checked", **options)

    def _replay(self, task: Any) -> None:
        options = self._one_of({}, {}, {"priority": 1}, {"delay_ms": 2000}, {"steps": False})
        self._do_with_key("replay_task", task["task_id"], **options)

    def _dismiss(self, task: Any) -> None:
        self._do("dismiss_task", *self._seen(task), "obsolete")

    def _run_now(self, task: Any) -> None:
        self._do("run_task_now", *self._seen(task))

    def _signal(self, task: Any) -> None:
        self._do_with_key("signal_task", task["task_id"], self._one_of("go", "go", "other"), 3)

    def _change_queue(self, task: Any) -> None:
        changes = {"max_unfinished": self._one_of(None, 3), "max_running": self._one_of(None, 1)}
        if self._both.policy == "STRICT":
            changes |= {"retry_priority": self._one_of("KEEP", "LOWER"), "default_priority": self._one_of(None, 1)}
        self._do("set_queue", paused=self._one_of(True, False), **changes)

    def _act_on_many(self, task: Any) -> None:
        match self._one_of("cancel", "run now", "resolve"):
            case "cancel":
                self._do("cancel_tasks", states=[self._one_of("SCHEDULED", "READY", "RUNNING")])
            case "run now":
                self._do("run_tasks_now", delayed=self._one_of(True, False))
            case "resolve":
                revisions = dict(map(self._seen, self._both.tasks[-4:]))
                self._do("reconcile_tasks", revisions, self._one_of("RETRY", "SUCCEEDED", "FAILED"), "outage")
