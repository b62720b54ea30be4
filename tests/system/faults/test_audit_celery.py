"""Each rule of the auditor of Celery tasks fires, and none fires on what a crash may legitimately cause."""

import json
from typing import Any

import pytest

from tests.system.faults.audit_celery import BY_SYNCHRONIZER, COMPLETED, JOBS, Evidence, Task, audit_celery, parts_of
from tests.system.faults.load_minimums import celery_too_rare

PLAIN, LATE, RETRY = "plain.1.only", "acks_late.1.only", "retry.1.only"
SECOND, THIRD, RIGHT, BODY = "chain.1.second", "chain.1.third", "chord.1.right", "chord.1.body"
RECEIVED = {SECOND: ["chain.1.first"], THIRD: [SECOND], BODY: [["chord.1.left", RIGHT]]}


class Run(Evidence):
    """A sound run with one job of each kind. A task has the same ID in Orbit as in Celery."""

    def __init__(self) -> None:
        rollback = {"event": "job sent", "job": "plain.0", "committed": False}
        super().__init__({f"{kind}.1" for kind in JOBS}, [], [], {}, [rollback])
        for job in self.jobs:
            for one, part in parts_of(job).items():
                self.tasks.append(Task(one, one, one, "SUCCEEDED"))
                self.backend[one] = "SUCCESS", one
                for retries in range(part.retries + 1):
                    self.start(one, retries + 1, retries=retries)
                self.history.append({"event": "returned", "celery_id": one})

    def start(self, one: str, attempt: int, **more: Any) -> Run:
        start = {"celery_id": one, "task_id": one, "attempt": attempt, "retries": 0, "received": RECEIVED.get(one, [])}
        self.history.insert(0, {"event": "started", "pid": 7, **start, **more})
        return self

    def ask(self, one: str, attempt: int, decision: str) -> Run:
        asked = {"task_id": one, "revision": "5", "attempts": attempt, "decision": decision}
        self.history.append({"event": "deciding", **asked})
        return self

    def reconcile(self, one: str, decision: str) -> Run:
        self.reconciled.append((one, 6, json.dumps({"decision": decision})))
        return self

    def decide(self, one: str, attempt: int, decision: str) -> Run:
        return self.ask(one, attempt, decision).reconcile(one, decision)

    def store(self, one: str, state: str, result: str | None = None) -> Run:
        self.backend[one] = state, result
        return self

    def send(self, one: str) -> Run:
        self.tasks.append(Task(one, one, "another", "SUCCEEDED"))
        return self

    def drop(self, one: str) -> Run:
        self.tasks = [task for task in self.tasks if task.celery_id != one]
        return self.store(one, "FAILURE")

    def fail(self, one: str, losses: int = 3) -> Run:
        self.drop(one).tasks.append(Task(one, None, one, "FAILED", "WORKER_LOST", losses))
        return self

    def kill(self, pid: int) -> Run:
        self.history.append({"event": "killing", "pid": pid})
        return self

    def never_run(self, one: str) -> Run:
        self.history = [entry for entry in self.history if entry.get("celery_id") != one]
        return self

    def confirm(self, job: str) -> Run:
        self.history.append({"event": "job sent", "job": job, "committed": True})
        return self


@pytest.mark.parametrize(
    "run",
    [
        Run(),
        Run().start(LATE, 2),
        Run().decide(PLAIN, 1, "RETRY").start(PLAIN, 3),
        Run().decide(RETRY, 3, "RETRY").start(RETRY, 4, retries=2),
        Run().reconcile(RETRY, "RETRY"),
        Run().never_run(PLAIN).decide(PLAIN, 1, "SUCCEEDED"),
        Run().fail(PLAIN).decide(PLAIN, 1, "FAILED"),
        Run().fail(SECOND),
        Run().kill(7).fail(PLAIN),
        Run().kill(8).never_run(PLAIN).fail(PLAIN),
        Run().fail(RIGHT).drop(BODY).never_run(BODY),
    ],
)
def test_what_a_crash_may_cause_is_not_reported(run: Run) -> None:
    assert audit_celery(run).faults == []


@pytest.mark.parametrize(
    ("run", "finding"),
    [
        *((Run().drop(one), f"{one} was lost") for one in (PLAIN, THIRD, BODY)),
        *((Run().send(one), f"{one} was sent 2 times") for one in (PLAIN, THIRD, BODY)),
        (Run().confirm("plain.2"), "disagree on its commit"),
        (Run().send("plain.0.only"), "was not committed"),
        (Run().start("plain.0.only", 1), "was not committed"),
        (Run().fail(RIGHT).never_run(RIGHT), "without the result of a predecessor"),
        (Run().start(SECOND, 2, received=[None]), "received [None]"),
        (Run().start(PLAIN, 2), "started again"),
        (Run().reconcile(PLAIN, "RETRY").start(PLAIN, 2), "started again"),
        (Run().ask(PLAIN, 1, "RETRY").start(PLAIN, 2), "started again"),
        (Run().decide(RETRY, 1, "RETRY").start(RETRY, 4, retries=2), "started again after attempt 3"),
        (Run().start(RETRY, 4), "went from retry 2 to retry 0"),
        (Run().never_run(PLAIN).reconcile(PLAIN, "SUCCEEDED"), "succeeded without its work"),
        (Run().fail(PLAIN), "is FAILED WORKER_LOST"),
        (Run().kill(8).fail(PLAIN), "is FAILED WORKER_LOST"),
        (Run().never_run(PLAIN).fail(PLAIN), "is FAILED WORKER_LOST"),
        (Run().kill(7).fail(PLAIN).fail(THIRD), "is FAILED WORKER_LOST"),
        (Run().kill(7).fail(LATE, losses=1), "is FAILED WORKER_LOST"),
        (Run().fail(LATE, losses=2), "is FAILED WORKER_LOST"),
        (Run().store(RETRY, "RETRY"), "is SUCCEEDED in Orbit, but RETRY in Celery"),
        (Run().fail(LATE).store(LATE, "SUCCESS"), "is FAILED in Orbit, but SUCCESS in Celery"),
        (Run().store(PLAIN, "SUCCESS", "other"), "and 'other' in Celery"),
        (Run().fail(RIGHT).drop(BODY).store(BODY, "PENDING"), "was never sent, but is PENDING"),
    ],
)
def test_a_broken_promise_is_reported(run: Run, finding: str) -> None:
    (fault,) = audit_celery(run).faults

    assert finding in fault


def test_cases_are_counted() -> None:
    counts = audit_celery(Run().reconcile(PLAIN, "SUCCEEDED").fail(LATE)).counts

    assert (counts[BY_SYNCHRONIZER], counts[COMPLETED["chord"]], counts[COMPLETED["acks_late"]]) == (1, 1, 0)


def test_even_the_shortest_run_needs_every_kind() -> None:
    run = Run()
    run.jobs.remove("chord.1")

    missing = celery_too_rare(audit_celery(run).counts, tasks=1_000, at_least=0)

    assert missing == ["only 0 Celery calls committed (chord), not 1"]
