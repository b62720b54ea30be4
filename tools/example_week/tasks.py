"""The tasks of the example week: what became of each, and the rows that accept, claim and finish would have written.

The same seed gives the same week.
"""

import json
import random
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from tasks_app.contract.tag_index import NOT_ENDED
from tasks_app.databases.columns import (
    ATTEMPT_COLUMNS,
    AUDIT_COLUMNS,
    EVENT_COLUMNS,
    RECORD_COLUMNS,
    TASK_INSERT_COLUMNS,
)
from tasks_app.ids import id_floor
from tasks_app.instants import US_PER_MS, US_PER_SECOND
from tasks_app.models import ActorKind, Operation
from tasks_app.observability.tallies import Tallies, count_in
from tasks_app.states import FINAL_STATES, LEASED, AttemptState, EventType, Lane, Policy, RetryMode, TaskState
from tools.example_week.tenants import CUSTOMERS, ERRORS, FULL, OTHER_ERROR, PAUSED, STARVING, TENANTS, Line, Tenant

S = TaskState
CHUNK: Final = 2000  # tasks whose rows are written together
NODES: Final = ("node-a:8080", "node-b:8080", "node-c:8080")
OPERATORS: Final = ("ada", "grace", "lin")
HOT_KEY: Final = "account-4711"  # held by a running task; others wait behind it
WEEK_US: Final = 7 * 24 * 3600 * US_PER_SECOND
SERVED_US: Final = 8 * 60 * US_PER_SECOND  # the longest wait of a task that is served
UNFINISHED_US: Final = 3 * 3600 * US_PER_SECOND  # what is not finished was accepted since
ENDED_US: Final = 120 * US_PER_SECOND  # what is finished was accepted earlier than that
LEASE_US, BACKOFF_US = 30 * US_PER_SECOND, 5 * US_PER_SECOND
# How busy each hour of a day is (UTC), of 100.
_HOURS: Final = (18, 12, 10, 9, 10, 16, 30, 52, 78, 95, 100, 98, 84, 88, 97, 96, 90, 78, 66, 58, 50, 42, 34, 25)
_ENDS: Final = {S.SUCCEEDED: 9660, S.FAILED: 180, S.CANCELED: 90, S.EXPIRED: 70}
_ENTERED: Final = {state: EventType(state.value) for state in (*_ENDS, S.UNKNOWN)} | {
    S.SCHEDULED: EventType.RETRY_SCHEDULED
}
TABLES: Final[Mapping[str, tuple[str, ...]]] = {
    "orbit_idempotency_record": RECORD_COLUMNS,
    "orbit_task": (
        *TASK_INSERT_COLUMNS, "attempt_id", "session_id", "lease_until", "started_at", "result", "error", "error_code",
        "dismissed_at", "finished_at", "tags",
    ),
    "orbit_task_tag": ("namespace_id", "tag", "task_id", "handler_ref", "final_state"),
    "orbit_attempt": (*ATTEMPT_COLUMNS, "finished_at", "error", "late_report", "late_report_at"),
    "orbit_event": (*EVENT_COLUMNS, "position"),
    "orbit_audit_entry": AUDIT_COLUMNS,
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Place:
    """The database rows of the queue that a `Line` describes."""

    tenant: Tenant
    line: Line
    namespace_id: str
    application_id: str
    queue_id: str
    credential_id: str
    handler_refs: Mapping[tuple[str, str], int]
    session_ids: tuple[str, ...]
    resource_refs: Mapping[str, int]


@dataclass(slots=True)
class Made:
    """Rows by table, and what they add to the counters of queues, applications, keys and feeds."""

    rows: dict[str, list[tuple[Any, ...]]] = field(default_factory=lambda: {table: [] for table in TABLES})
    unfinished: Counter[str] = field(default_factory=Counter)
    running: Counter[str] = field(default_factory=Counter)
    held: Counter[int] = field(default_factory=Counter)
    fairness_keys: dict[str, set[str]] = field(default_factory=dict)  # of unfinished tasks, by queue
    positions: dict[str, int] = field(default_factory=dict)
    tallies: Tallies = field(default_factory=dict)


@dataclass(slots=True)
class Story:
    """What became of one task. Times are microseconds since the epoch."""

    number: int
    place: Place
    handler: tuple[str, str]
    task_id: str
    accepted_at: int
    available_at: int
    priority: int
    state: TaskState = S.READY
    key: str | None = None
    lane: Lane = Lane.OPEN
    attempt_id: str | None = None
    starts: int = 0
    losses: int = 0
    yields: int = 0  # reservations that gave way before the first start
    dismissed_at: int | None = None
    events: list[tuple[int, EventType, TaskState, dict[str, Any] | None]] = field(default_factory=list)


class TaskMaker:
    """Makes tasks, oldest first. `ends_at` is the end of the week (microseconds)."""

    def __init__(self, places: Mapping[tuple[str, str], Place], *, seed: int, ends_at: int) -> None:
        self._places = places
        self._ends_at = ends_at
        self._random = random.Random(seed)  # noqa: S311 - the same week again is what is wanted
        self._owed = ["run", "unknown", "unknown", "unknown", "reserved", "later"]  # the smallest week has some of each
        self._hot_queues: set[str] = set()
        self._positions: dict[str, int] = defaultdict(int)
        self._unknown = 0
        self._made = Made()

    def make(self, tasks: int) -> Iterator[Made]:
        """Generates the tasks in chunks.

        About one in fifty is unfinished. At most a few hundred per hundred thousand are unknown or dead, as on a
        well-run system.
        """
        tenants = [tenant for tenant in TENANTS for _ in range(tenant.weight)]
        moments = sorted(self._moments(tasks), reverse=True)
        for number, (before_end, is_unfinished) in enumerate(moments, start=1):
            tenant = self._random.choice(tenants)
            line = self._random.choices(tenant.lines, [line.weight for line in tenant.lines])[0]
            at = self._ends_at - before_end
            handler = self._random.choice(line.handlers)
            place = self._places[tenant.application, line.name]
            story = Story(number, place, handler, self.new_id(at), at, at, self._priority(tenant))
            (self._leave_unfinished if is_unfinished else self._end)(story)
            self._write(story)
            if number % CHUNK == 0 or number == tasks:
                made, self._made = self._made, Made()
                made.positions = dict(self._positions)
                yield made

    def new_id(self, at_us: int) -> str:
        """A time-ordered id as `ids.new_id` makes them, but from the seed."""
        return f"{int(id_floor(at_us), 16) | 0b10 << 62 | self._random.getrandbits(62):032x}"

    # -- What became of it

    def _moments(self, tasks: int) -> Iterator[tuple[int, bool]]:
        """When a task was accepted (microseconds before the end), and whether it is not finished by then."""
        recent = tasks // 50
        for _ in range(recent):
            oldest = SERVED_US if self._random.randrange(10) < 6 else UNFINISHED_US
            yield self._random.randrange(20 * US_PER_SECOND, oldest), True
        for _ in range(tasks - recent):
            while True:
                at = self._random.randrange(ENDED_US, WEEK_US)
                if self._random.randrange(100) < _HOURS[(at // (3600 * US_PER_SECOND)) % 24]:
                    break
            yield at, False

    def _priority(self, tenant: Tenant) -> int:
        if tenant.policy is Policy.AGED:
            return self._random.choices((0, 3, 5, 9), (70, 18, 9, 3))[0]
        return self._random.choices((-5, 0, 4, 9), (20, 60, 15, 5))[0]

    def _end(self, task: Story) -> None:
        dice, place = self._random, task.place
        task.state = dice.choices(list(_ENDS), list(_ENDS.values()))[0]
        if place.line.keyed:
            task.key = f"account-{dice.randrange(400)}"
        at = task.accepted_at + int(dice.expovariate(1 / 1_500_000)) + 4000
        if task.state in (S.CANCELED, S.EXPIRED):
            ended_at = at if task.state is S.CANCELED else task.accepted_at + 60 * US_PER_SECOND
            task.events.append((ended_at, _ENTERED[task.state], task.state, None))
            return
        if place.tenant.policy is Policy.STRICT:
            task.yields = dice.choices((0, 1, 2, 5), (960, 30, 8, 2))[0]
            step = (at - task.accepted_at) // (task.yields + 1)
            for number in range(1, task.yields + 1):
                yielded_at = task.accepted_at + number * step
                task.events.append((yielded_at, EventType.YIELDED, S.READY, {"yields": number}))
        length = int(dice.lognormvariate(13.4, 1.1)) + 3000
        for _ in range(dice.choices((0, 1, 2), (93, 5, 2))[0]):
            how = AttemptState.LOST if dice.randrange(5) == 0 else AttemptState.FAILED
            self._run(task, at, at + length, how, then=S.SCHEDULED)
            at += length + BACKOFF_US
        self._run(task, at, at + length, AttemptState(task.state.value), then=task.state)
        is_old = task.accepted_at < self._ends_at - WEEK_US // 7
        if task.state is S.FAILED and is_old and dice.randrange(100) < 92:  # somebody has looked at most of them
            task.dismissed_at = at + length + dice.randrange(600, 20 * 3600) * US_PER_SECOND
            reason = {"reason": "known issue; the sender was notified"}
            task.events.append((task.dismissed_at, EventType.DISMISSED, task.state, reason))

    def _leave_unfinished(self, task: Story) -> None:
        dice, place = self._random, task.place
        which = place.tenant.application, place.line.name
        if which == STARVING:
            task.priority = -5  # the urgent ones are served at once; the low tier is not
            return
        kind = dice.choices(("wait", "later", "run", "unknown", "reserved"), (74, 18, 5, 2, 1))[0]
        if which in (FULL, PAUSED):
            kind = "wait"
        elif place.line.keyed and "run" in self._owed:
            self._owed.remove(kind := "run")  # it holds the key that others wait for
        elif self._owed:
            kind = self._owed.pop()
        if kind == "unknown":
            task.state = S.UNKNOWN
            ended_at = min(self._ends_at - 1, task.accepted_at + 40 * US_PER_SECOND)
            self._run(task, task.accepted_at + US_PER_SECOND, ended_at, AttemptState.LOST, then=S.UNKNOWN)
        elif kind == "run":
            task.state = S.RUNNING
            began = self._ends_at - dice.randrange(1, 50) * US_PER_SECOND
            self._run(task, max(task.accepted_at + US_PER_MS, began), None, AttemptState.RUNNING, then=S.RUNNING)
            if place.line.keyed and place.queue_id not in self._hot_queues:
                self._hot_queues.add(place.queue_id)
                task.key = HOT_KEY
        elif kind == "reserved":
            task.state, task.attempt_id = S.RESERVED, self.new_id(self._ends_at)
        elif kind == "later" or task.accepted_at < self._ends_at - SERVED_US:
            task.state = S.SCHEDULED
            task.available_at = self._ends_at + dice.randrange(60, 36 * 3600) * US_PER_SECOND
        elif place.queue_id in self._hot_queues and task.number % 3 == 0:
            task.key, task.lane = HOT_KEY, Lane.HELD

    def _run(self, task: Story, began: int, ended: int | None, how: AttemptState, *, then: TaskState) -> None:
        """One start of the task and, unless it still runs, its end; `then` is the task's state after it."""
        place = task.place
        task.starts += 1
        task.losses += how is AttemptState.LOST
        task.attempt_id = self.new_id(began)
        worker = f"{place.tenant.application}-{place.line.name}-{task.number % 3 + 1}"
        late_at = None
        if then is S.UNKNOWN and ended is not None:
            # Every third worker of an unknown task reports after its lease expired, which is evidence for the operator.
            self._unknown += 1
            late_at = min(self._ends_at, ended + 21 * US_PER_SECOND) if self._unknown % 3 == 1 else None
        late_report = {"outcome": "SUCCEEDED", "result": _result(task), "error": None}
        self._made.rows["orbit_attempt"].append((
            task.attempt_id, task.task_id, task.starts, task.starts + task.yields, _session_id(task), worker,
            NODES[task.number % 2], how.value, began, ended,
            _error(OTHER_ERROR) if how in (AttemptState.FAILED, AttemptState.LOST) else None,
            None if late_at is None else json.dumps(late_report), late_at,
        ))  # fmt: skip
        task.events.append((began, EventType.STARTED, S.RUNNING, {"attempt": task.starts, "worker_name": worker}))
        if ended is not None:
            task.events.append((ended, _ENTERED[then], then, {"attempt": task.starts}))

    # -- Its rows

    def _write(self, task: Story) -> None:
        place, state, accepted_at = task.place, task.state, task.accepted_at
        key = None if task.key is None else place.resource_refs[task.key]
        first_state = S.SCHEDULED if task.available_at > accepted_at else S.READY
        task.events.insert(0, (accepted_at, EventType.ACCEPTED, first_state, {"priority": task.priority}))
        revision = self._write_events(task)
        code, message = ERRORS.get(task.handler[0], OTHER_ERROR)
        error = _error((code, message), order=8_800_000 + task.number) if state is S.FAILED else None
        safe = task.starts > 1 or (state is not S.UNKNOWN and task.number % 3 == 0)
        is_leased, is_running = state in LEASED, state is S.RUNNING
        started_at = task.events[-1][0] if is_running else None
        ended_at = next((at for at, _, entered, _ in task.events if entered in FINAL_STATES), None)
        cents = f"{task.number % 90000 // 100}.{task.number % 100:02d}"
        rows, customer = self._made.rows, _customer(task)
        tags = [] if customer is None else [customer, f"order:{8_800_000 + task.number}"]
        rows["orbit_task"].append((
            task.task_id, place.namespace_id, place.application_id, place.queue_id, place.handler_refs[task.handler],
            "1", f'{{"order":{8_800_000 + task.number},"amount":{cents},"language":"zh-Hans","copies":1}}',
            task.priority, 0 if place.tenant.policy is Policy.AGED else -task.priority, state.value, task.lane.value,
            revision, task.starts, 3 if safe else 1, task.losses,
            (RetryMode.SAFE if safe else RetryMode.NEVER).value, 5000 if safe else 0, 60000 if safe else 0,
            2 if safe else 1, task.available_at, accepted_at + 60 * US_PER_SECOND if state is S.EXPIRED else None,
            None, key, task.starts + task.yields + (state is S.RESERVED), task.yields, True, None, None, None, None,
            accepted_at, task.events[-1][0], None, customer, None, None, None,
            task.attempt_id if is_leased else None, _session_id(task) if is_leased else None,
            self._ends_at + LEASE_US if is_leased else None, started_at,
            _result(task) if state is S.SUCCEEDED else None, error, None if error is None else code,
            task.dismissed_at, ended_at, json.dumps(tags, separators=(",", ":")) if tags else None,
        ))  # fmt: skip
        final_state = state.value if state in FINAL_STATES else NOT_ENDED
        for tag in tags:
            handler_ref = place.handler_refs[task.handler]
            rows["orbit_task_tag"].append((place.namespace_id, tag, task.task_id, handler_ref, final_state))
        rows["orbit_idempotency_record"].append((
            self.new_id(accepted_at), place.namespace_id, Operation.TASK_SUBMIT.value,
            f"{place.line.name}-{task.number:08d}", self._random.randbytes(32), task.task_id, place.queue_id,
            accepted_at,
        ))  # fmt: skip
        rows["orbit_audit_entry"].append((
            self.new_id(accepted_at), place.namespace_id, ActorKind.CREDENTIAL.value, place.credential_id,
            Operation.TASK_SUBMIT.value, "task", task.task_id, None, None, None, 1, None, accepted_at,
        ))  # fmt: skip
        if state not in FINAL_STATES:
            for owner in (place.queue_id, place.application_id):
                self._made.unfinished[owner] += 1
                self._made.running[owner] += is_leased
            if key is not None and is_running:
                self._made.held[key] += 1
            if customer is not None:
                self._made.fairness_keys.setdefault(place.queue_id, set()).add(customer)

    def _write_events(self, task: Story) -> int:
        """The feed, the throughput and the trail of a task; its revision in the end."""
        place, rows, revision, ready_at = task.place, self._made.rows, 0, task.available_at
        handler_ref = place.handler_refs[task.handler]
        started_at: int | None = None
        for at, kind, state, data in task.events:
            ran_us = None if started_at is None or kind is EventType.UNKNOWN else at - started_at
            started_at = at if kind is EventType.STARTED else None
            waited_us = max(0, at - ready_at) if kind is EventType.STARTED else None
            count_in(self._made.tallies, at, kind, place.queue_id, handler_ref, ran_us, waited_us=waited_us)
            if kind is EventType.RETRY_SCHEDULED:
                ready_at = at + BACKOFF_US
            revision += kind is not EventType.YIELDED
            self._positions[place.namespace_id] += 1
            rows["orbit_event"].append((
                self.new_id(at), place.namespace_id, task.task_id, place.queue_id, kind.value, revision, state.value,
                at, None if data is None else json.dumps(data, separators=(",", ":")),
                self._positions[place.namespace_id],
            ))  # fmt: skip
            if kind is EventType.DISMISSED and data is not None:
                rows["orbit_audit_entry"].append((
                    self.new_id(at), place.namespace_id, ActorKind.USER.value, OPERATORS[revision % 3], "task.dismiss",
                    "task", task.task_id, None, data["reason"], revision - 1, revision, None, at,
                ))  # fmt: skip
        return revision


def _customer(task: Story) -> str | None:
    """The fairness key. The first customer has half of the tasks, the second a sixth, and so on."""
    if not task.place.line.is_shared:
        return None
    chance = (int(task.task_id[-4:], 16) + 1) / 0x10000  # The end of an ID is random.
    return f"customer:{int(1 / chance) % CUSTOMERS}"


def _session_id(task: Story) -> str:
    return task.place.session_ids[task.number % len(task.place.session_ids)]


def _result(task: Story) -> str:
    return f'{{"document":"d-{task.number:08d}","bytes":{1000 + task.number % 70000}}}'


def _error(known: tuple[str, str], **details: int) -> str:
    return json.dumps({"code": known[0], "message": known[1], **({"details": details} if details else {})})
