"""The auditor's checks of the Celery tasks that the project in `depot` sent. It imports nothing of Orbit or Celery.

A job is one call of `delay()`, and its transaction inserts its name, `KIND.NUMBER`, into the project's own table.
Each of its tasks has the Celery ID `KIND.NUMBER.PART`, and returns that ID.
"""

import itertools
import json
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from tests.system.faults.audit_outbox import LOSSES_MAX
from tests.system.faults.auditor import LATE_RESULT, Database, Report, decided_by


class Part(NamedTuple):
    acks_late: bool = False
    retries: int = 0
    after: tuple[str, ...] = ()  # the parts whose results it receives


CHAIN, CHORD = "chain", "chord"
JOBS = {
    CHORD: {"left": Part(), "right": Part(acks_late=True), "body": Part(after=("left", "right"))},
    CHAIN: {"first": Part(), "second": Part(acks_late=True, after=("first",)), "third": Part(after=("second",))},
    "retry": {"only": Part(retries=2)},
    "plain": {"only": Part()},
    "acks_late": {"only": Part(acks_late=True)},
}
COMMITTED = {kind: f"Celery calls committed ({kind})" for kind in JOBS}
COMPLETED = {kind: f"Celery calls that ran to their end ({kind})" for kind in JOBS}
UNDONE = "Celery calls rolled back"
REPEATED_LATE, REPEATED_PLAIN = "Celery runs repeated by acks_late", "Celery runs repeated by an operator"
BY_OPERATOR, BY_SYNCHRONIZER, BY_LATE_RESULT = (
    f"decisions on Celery tasks by {whom}" for whom in ("an operator", "the synchronizer", "a late result")
)
FAILED_BY_KILL = "plain Celery tasks failed by the death of their child"
REPORTED_LOSSES = "Celery attempts that their worker reported as lost"
IN_CELERY = {"SUCCEEDED": "SUCCESS", "FAILED": "FAILURE"}
TASKS = "orbit_task t JOIN orbit_handler h ON h.handler_ref = t.handler_ref AND h.handler_version = 'celery'"


class Task(NamedTuple):
    celery_id: str
    result: Any
    task_id: str
    state: str
    error_code: str | None = None
    lost_attempts: int = 0
    attempts: int = 1
    reported_losses: int = 0


@dataclass
class Evidence:
    jobs: set[str]  # those that were committed
    tasks: list[Task]
    reconciled: list[tuple[str, int, str]]  # the task, revision and data of each such event
    backend: dict[str, tuple[str, Any]]  # the state and result, by Celery ID
    history: list[dict[str, Any]]


@dataclass
class Trail:
    """What happened under one Celery ID."""

    tasks: list[Task] = field(default_factory=list)
    starts: list[dict[str, Any]] = field(default_factory=list)
    has_returned: bool = False
    decisions: dict[int, str] = field(default_factory=dict)  # the operator's, by the attempt that was lost

    @property
    def has_succeeded(self) -> bool:
        return any(task.state == "SUCCEEDED" for task in self.tasks)


def audit_celery(evidence: Evidence) -> Report:
    """At rest: exactly the committed jobs ran, nothing was sent or started twice, and both records agree."""
    report = Report()
    trails = _trails(evidence, report.counts)
    parts = {celery_id: part for job in evidence.jobs for celery_id, part in parts_of(job).items()}
    strays = (trails.keys() | evidence.backend.keys()) - parts.keys()
    report.faults += [f"Celery task {one} was not committed, but was sent or ran" for one in strays]
    for entry in evidence.history:
        if entry["event"] == "job sent":
            report.counts[UNDONE] += not entry["committed"]
            if entry["committed"] != (entry["job"] in evidence.jobs):
                report.faults.append(f"Celery call {entry['job']}: the database and its caller disagree on its commit")
    killed = _failed_by_kills([trails[one] for one, part in parts.items() if not part.acks_late], evidence.history)
    report.counts[FAILED_BY_KILL] = len(killed)
    report.counts[REPORTED_LOSSES] = sum(task.reported_losses for task in evidence.tasks)
    for celery_id, part in parts.items():
        trail = trails[celery_id]
        faults = (
            *_sent_once(trail, [trails[one] for one in part.after]),
            *_started_once(trail, part, report.counts),
            *_ending_is_earned(trail, part, killed),
            *_backend_agrees(celery_id, trail, *evidence.backend.get(celery_id, ("PENDING", None))),
        )
        report.faults += [f"Celery task {celery_id} {fault}" for fault in faults]
    for job in evidence.jobs:
        kind, last = job.partition(".")[0], trails[list(parts_of(job))[-1]]
        report.counts[COMMITTED[kind]] += 1
        report.counts[COMPLETED[kind]] += last.has_returned and last.has_succeeded
    report.counts.update(f"Celery tasks {task.state}" for task in evidence.tasks)
    return report


def parts_of(job: str) -> dict[str, Part]:
    """The job's parts, with Celery IDs in place of their names."""
    return {
        f"{job}.{name}": part._replace(after=tuple(f"{job}.{one}" for one in part.after))
        for name, part in JOBS[job.partition(".")[0]].items()
    }


def celery_task_ids(orbit: Database) -> set[str]:
    return set(orbit.column(f"SELECT t.task_id FROM {TASKS}"))


def read_evidence(orbit: Database, project: Database, history: list[dict[str, Any]]) -> Evidence:
    tasks = [
        Task(json.loads(payload)["celery"]["headers"]["id"], json.loads(result or "null"), *columns)
        for payload, result, *columns in orbit.rows(
            "SELECT t.payload, t.result, t.task_id, t.state, t.error_code,"
            " (SELECT COUNT(*) FROM orbit_attempt a WHERE a.task_id = t.task_id AND a.state = 'LOST'), t.attempts,"
            " (SELECT COUNT(a.error) FROM orbit_attempt a WHERE a.task_id = t.task_id AND a.state = 'LOST')"
            f" FROM {TASKS}"
        )
    ]
    reconciled = orbit.rows(
        f"SELECT t.task_id, e.revision, e.data FROM {TASKS} JOIN orbit_event e ON e.task_id = t.task_id"
        " WHERE e.type = 'RECONCILED'"
    )
    stored = project.rows("SELECT task_id, status, result FROM django_celery_results_taskresult")
    backend = {celery_id: (state, json.loads(result or "null")) for celery_id, state, result in stored}
    return Evidence(set(project.column("SELECT name FROM depot_job")), tasks, reconciled, backend, history)


def _trails(evidence: Evidence, counts: Counter[str]) -> defaultdict[str, Trail]:
    trails, asked = defaultdict[str, Trail](Trail), {}
    for entry in evidence.history:
        if entry["event"] == "started":
            trails[entry["celery_id"]].starts.append(entry)
        elif entry["event"] == "returned":
            trails[entry["celery_id"]].has_returned = True
        elif entry["event"] == "deciding":
            asked[entry["task_id"], int(entry["revision"]) + 1, entry["decision"]] = entry["attempts"]
    decisions = defaultdict[str, dict[int, str]](dict)
    # The synchronizer uses the operator's API, so only the operator's own log tells them apart.
    for task_id, revision, data in evidence.reconciled:
        decision = json.loads(data)["decision"]
        if decided_by(data) == LATE_RESULT:
            counts[BY_LATE_RESULT] += 1
        elif (task_id, revision, decision) in asked:
            counts[BY_OPERATOR] += 1
            decisions[task_id][asked[task_id, revision, decision]] = decision
        else:
            counts[BY_SYNCHRONIZER] += 1
    for task in evidence.tasks:
        trails[task.celery_id].tasks.append(task)
        trails[task.celery_id].decisions |= decisions[task.task_id]
    return trails


def _sent_once(trail: Trail, predecessors: list[Trail]) -> Iterator[str]:
    """A predecessor that returned may have sent its successor, even if it was declared failed afterwards."""
    if len(trail.tasks) > 1:
        yield f"was sent {len(trail.tasks)} times"
    if not trail.tasks and all(one.has_succeeded for one in predecessors):
        yield "was lost"
    if trail.tasks and not all(one.has_succeeded or one.has_returned for one in predecessors):
        yield "was sent without the result of a predecessor"


def _started_once(trail: Trail, part: Part, counts: Counter[str]) -> Iterator[str]:
    """Starts are ordered by attempt, because a frozen child can log its start after a later one."""
    starts = sorted(trail.starts, key=lambda start: start["attempt"])
    arguments = [list(part.after)] if len(part.after) > 1 else list(part.after)
    yield from (f"received {start['received']}" for start in starts if start["received"] != arguments)
    for earlier, later in itertools.pairwise(starts):
        if earlier["task_id"] != later["task_id"] or later["retries"] == earlier["retries"] + 1:
            continue
        if later["retries"] != earlier["retries"]:
            yield f"went from retry {earlier['retries']} to retry {later['retries']}"
        elif part.acks_late:
            counts[REPEATED_LATE] += 1
        elif trail.decisions.get(earlier["attempt"]) == "RETRY":
            counts[REPEATED_PLAIN] += 1
        else:
            yield f"started again after attempt {earlier['attempt']} without an operator's decision"


def _failed_by_kills(plain: list[Trail], history: list[dict[str, Any]]) -> set[str]:
    """The tasks whose failure a killed child explains. Each kill explains at most one."""
    kills = Counter(entry["pid"] for entry in history if entry["event"] == "killing")
    explained, unlogged = set(), []
    for trail in plain:
        for task in trail.tasks:
            if (task.state, task.error_code) != ("FAILED", "WORKER_LOST"):
                continue
            last = next((start for start in trail.starts if start["attempt"] == task.attempts), None)
            if last is None:  # A child can die after it has taken up a task, and before the function's first line.
                unlogged.append(task.task_id)
            elif kills[last["pid"]]:
                kills[last["pid"]] -= 1
                explained.add(task.task_id)
    return explained.union(unlogged[: kills.total()])


def _ending_is_earned(trail: Trail, part: Part, killed: set[str]) -> Iterator[str]:
    """No function raises an error, so only an operator, a killed child or too many crashes can fail a task."""
    for task in trail.tasks:
        was_given_up = part.acks_late and task.error_code == "WORKER_LOST" and task.lost_attempts >= LOSSES_MAX
        if (
            task.state in trail.decisions.values()
            or (task.state == "FAILED" and was_given_up)
            or task.task_id in killed
        ):
            continue
        if task.state != "SUCCEEDED":
            yield f"is {task.state} {task.error_code}"
        elif not trail.has_returned:
            yield "succeeded without its work"


def _backend_agrees(celery_id: str, trail: Trail, state: str, result: Any) -> Iterator[str]:
    if not trail.tasks and state != "FAILURE":
        yield f"was never sent, but is {state} in Celery"
    for task in trail.tasks:
        if state != IN_CELERY.get(task.state):
            yield f"is {task.state} in Orbit, but {state} in Celery"
        elif state == "SUCCESS" and not result == task.result == celery_id:
            yield f"has the result {task.result!r} in Orbit, and {result!r} in Celery"
