"""Joins what clients and workers were told with what the database holds, and says every broken promise.

Imports nothing of Orbit: it reads the tables by plain SQL, so that a fault of Orbit's own code cannot hide itself.
"""

import contextlib
import itertools
import json
import os
import sqlite3
import time
from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, Self
from urllib.parse import urlsplit

LEASED = ("RESERVED", "RUNNING")
ENDS = ("SUCCEEDED", "FAILED", "CANCELED", "EXPIRED")
CATCH_UP_LIMIT = 100  # of a plan that names none
FULL = ("QUEUE_FULL", "APPLICATION_FULL")
NOTES = ("YIELDED", "PROGRESS", "STEP_BEGUN", "STEP_DONE", "STEP_UNDONE", "SIGNALED")  # events without a new revision
OPERATOR, LATE_RESULT = "OPERATOR", "LATE_RESULT"  # sources of a decision
CHILDREN = 2  # of an order, wherever tests have one

# What a task may end with: its handler never works, its workers died too often, its children found no place or no node.
FAILURES = ("RuntimeError", "WORKER_LOST", "QueueFull", "ApplicationFull", "BatchItemError", "Unavailable")


@dataclass
class Report:
    """What a group of checks found, and how often each case that it checks occurred."""

    faults: list[str] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)


class Usage(NamedTuple):
    """A queue or an application: its limits, a recount of its tasks, and its stored counts including their parts."""

    table: str
    identity: str
    max_unfinished: int | None
    max_running: int | None
    unfinished: int
    running: int
    tasks: int
    keyed_tasks: int
    stored_unfinished: int
    stored_running: int
    nonzero_parts: int
    queues_with_parts: int


class History:
    """What one party was told, appended line by line and flushed before it acts on it.

    SIGKILL can cut a write short, and the next process appends to the same file. So each record begins a line of its
    own and ends with END. One without END is left out: its writer died before it could act on it.
    """

    END = "\t"  # JSON has no literal tabs.

    def __init__(self, path: Path) -> None:
        self._file = path.open("a", buffering=1)

    def write(self, event: str, **fields: Any) -> None:
        self._file.write("\n" + json.dumps({"event": event, "at": time.time(), **fields}) + self.END)

    def close(self) -> None:
        self._file.close()

    @staticmethod
    def read(paths: Iterable[Path]) -> list[dict[str, Any]]:
        lines = (line for path in paths if path.exists() for line in path.read_text().splitlines())
        return [json.loads(line) for line in lines if line.endswith(History.END)]


class Books:
    """What happened outside Orbit: a page for each attempt of work that must happen once. Who is first writes it."""

    DONE, VOID = "done", "void"

    def __init__(self, folder: Path, *, elsewhere: Container[str] = ()) -> None:
        """`elsewhere`: the tasks whose work and failures another audit judges."""
        self._folder, self.elsewhere = folder, elsewhere

    def act(self, task_id: str, attempt: int) -> None:
        """The work itself. FileExistsError: somebody looked before, and has said that it did not happen."""
        os.symlink(self.DONE, self._folder / f"{task_id}.{attempt}.page")

    def happened(self, task_id: str, attempt: int) -> bool:
        """Whether it did; if not, it cannot any more."""
        page = self._folder / f"{task_id}.{attempt}.page"
        with contextlib.suppress(FileExistsError):
            os.symlink(self.VOID, page)
        return os.readlink(page) == self.DONE

    def count(self) -> Counter[str]:
        """Task -> how many times its work was done."""
        pages = self._folder.glob("*.page")
        return Counter(page.name.partition(".")[0] for page in pages if os.readlink(page) == self.DONE)


class Database:
    """The tables, read by plain SQL."""

    def __init__(self, url: str) -> None:
        self.is_postgresql = url.startswith("postgres")
        if url.startswith("sqlite:"):
            self._connection: Any = sqlite3.connect(url.removeprefix("sqlite:///"))
        elif self.is_postgresql:
            import psycopg

            options = "-c search_path=orbit,public -c jit=off"
            self._connection = psycopg.connect(url, autocommit=True, prepare_threshold=None, options=options)
        else:
            import MySQLdb

            parts = urlsplit(url)
            self._connection = MySQLdb.connect(
                host=parts.hostname, port=parts.port or 3306, user=parts.username, password=parts.password or "",
                db=parts.path.strip("/"), charset="utf8mb4", autocommit=True,
            )  # fmt: skip

    def rows(self, sql: str) -> list[tuple[Any, ...]]:
        cursor = self._connection.cursor()
        cursor.execute(sql)
        return [] if cursor.description is None else list(cursor.fetchall())

    def column(self, sql: str) -> list[Any]:
        return [value for (value,) in self.rows(sql)]

    def value(self, sql: str) -> Any:
        return self.rows(sql)[0][0]

    @contextlib.contextmanager
    def snapshot(self) -> Iterator[None]:
        """All that is read meanwhile was true at one moment."""
        if self.is_postgresql:
            self.rows("START TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        else:
            self.rows("SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ")
            self.rows("START TRANSACTION WITH CONSISTENT SNAPSHOT")
        try:
            yield
        finally:
            self.rows("ROLLBACK")

    def close(self) -> None:
        self._connection.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


def audit(
    database: Database, history: list[dict[str, Any]], *, at_rest: bool = True, books: Books | None = None
) -> list[str]:
    """Every broken promise, one sentence each. `at_rest`: nothing is running any more, so nothing may be unfinished."""
    usages = read_usage(database)
    faults = audit_rows(database) + wrong_counts(usages) + exceeded_limits(usages)
    faults += _accepted_is_kept(database, history)
    faults += _questions_were_answered(history)
    faults += _identities_are_single(database, history)
    faults += _runs_were_granted(database, history)
    faults += _nothing_began_early(database, history)
    faults += _limits_held(database, history)
    faults += _cancellations_held(database, history)
    faults += _feed_was_complete(database, history)
    faults += audit_late_results(database, books)
    if books is not None:
        faults += _once_is_once(database, books)
    if at_rest:
        faults += [
            f"{count} tasks are still {state}, such as {task_id}"
            for state, count, task_id in database.rows(
                "SELECT state, COUNT(*), MIN(task_id) FROM orbit_task GROUP BY state"
            )
            if state not in ENDS and state != "UNKNOWN"
        ]
    return faults


def audit_rows(database: Database) -> list[str]:
    """What must hold between the rows at every moment, also while everything is at work."""
    checks = (
        *(_attempts_are_ordered, _families_are_whole, _resource_keys_are_exact, _events_are_gapless),
        *(_acceptances_are_audited, _plans_left_nothing_out),
    )
    return [fault for check in checks for fault in check(database)]


def _accepted_is_kept(database: Database, history: list[dict[str, Any]]) -> list[str]:
    """A task that was reported as accepted exists, under the id reported. A rejected one added nothing."""
    keys = dict(database.rows("SELECT idempotency_key, task_id FROM orbit_idempotency_record"))
    tasks = set(database.column("SELECT task_id FROM orbit_task"))
    faults = []
    for entry in history:
        if entry["event"] == "accepted":
            if keys.get(entry["key"]) != entry["task_id"]:
                faults.append(f"key {entry['key']}: told {entry['task_id']}, recorded {keys.get(entry['key'])}")
            if entry["task_id"] not in tasks:
                faults.append(f"key {entry['key']}: the accepted task {entry['task_id']} does not exist")
    return faults + _rejected_added_nothing(keys, history)


def _rejected_added_nothing(keys: Mapping[str, str], history: list[dict[str, Any]]) -> list[str]:
    """A rejected key has no task, unless another request with that key explains it: one that was sent after the
    rejection, or one that its client had abandoned and that found room after a rejection by a quota."""
    accepted = {entry["key"] for entry in history if entry["event"] == "accepted"}
    abandoned = {key for entry in history if entry["event"] == "abandoned" for key in entry["keys"]}
    abandoned |= {entry["key"] for entry in history if entry["event"] == "hung up"}
    repeated_at = {entry["key"]: entry["at"] for entry in history if entry["event"] == "repeating"}
    rejections = {entry["key"]: entry for entry in history if entry["event"] == "rejected"}  # the last of each key
    return [
        f"key {key}: told REJECTED, but a task exists"
        for key, entry in rejections.items()
        if key in keys
        and key not in accepted
        and repeated_at.get(key, 0) < entry["at"]
        and not (key in abandoned and entry["code"] in FULL)
    ]


def _questions_were_answered(history: list[dict[str, Any]]) -> list[str]:
    """Every key got a verdict in the end. Other content under a known key is refused. Only its tenant sees a task. No
    caller got an internal error."""
    answered = {entry["key"] for entry in history if entry["event"] in ("accepted", "rejected")}
    faults = []
    for entry in history:
        if entry["event"] == "asked":
            faults += [f"key {key}: never answered" for key in entry["keys"] if key not in answered]
        elif entry["event"] == "reused" and entry["code"] not in ("IDEMPOTENCY_CONFLICT", "UNAVAILABLE"):
            faults.append(f"key {entry['key']}: other content was answered with {entry['code']}")
        elif entry["event"] == "rejected" and entry["code"] == "INVALID_ARGUMENT":
            faults.append(f"key {entry['key']}: a valid request was rejected as invalid")
        elif entry["event"] == "failed":
            faults.append(f"key {entry['key']}: answered with {entry['status']} {entry['code']}")
        elif entry["event"] == "canceled" and entry["status"] not in (200, 409, 503):
            faults.append(f"task {entry['task_id']}: a cancellation was answered with {entry['status']}")
        elif entry["event"] == "foreign" and entry["status"] not in (404, 503):
            faults.append(f"task {entry['task_id']}: another tenant's look at it was answered with {entry['status']}")
    return faults


def _identities_are_single(database: Database, history: list[dict[str, Any]]) -> list[str]:
    """There is one task for each key, and every task has the record that it was accepted under."""
    told: dict[str, set[str]] = defaultdict(set)
    for entry in history:
        if entry["event"] == "accepted":
            told[entry["key"]].add(entry["task_id"])
    faults = [f"key {key}: told several tasks {sorted(tasks)}" for key, tasks in told.items() if len(tasks) > 1]
    records = database.rows(  # a record without a task is the selection of a bulk replay
        "SELECT task_id, idempotency_key FROM orbit_idempotency_record"
        " WHERE task_id IS NOT NULL AND operation <> 'task.signal'"
    )
    recorded = Counter(task_id for task_id, _ in records)
    may_share = {key for entry in history for key in entry.get("unique_keys", ())}
    if any(recorded[task_id] > 1 and key not in may_share for task_id, key in records):
        faults.append("one task stands under several keys")
    tasks = set(database.column("SELECT task_id FROM orbit_task"))
    faults += [f"task {task_id} has no idempotency record" for task_id in tasks - set(recorded)]
    return faults


def _attempts_are_ordered(database: Database) -> list[str]:
    """A task has one authority at a time, rising tokens and at most one success. Each attempt is counted once, and
    none began after the deadline."""
    faults = [
        f"task {task_id}: attempt {number} began after the deadline"
        for task_id, number in database.rows(
            "SELECT t.task_id, a.number FROM orbit_task t JOIN orbit_attempt a ON a.task_id = t.task_id"
            " WHERE a.started_at > t.deadline_at"
        )
    ]
    by_task: dict[str, list[tuple[Any, ...]]] = defaultdict(list)
    for row in database.rows(
        "SELECT task_id, number, fencing_token, state, started_at, finished_at FROM orbit_attempt"
        " ORDER BY task_id, number"
    ):
        by_task[row[0]].append(row)
    for task_id, state, attempts, max_attempts in database.rows(
        "SELECT task_id, state, attempts, max_attempts FROM orbit_task"
    ):
        rows = by_task.get(task_id, [])
        if [row[1] for row in rows] != list(range(1, attempts + 1)):
            faults.append(f"task {task_id}: {attempts} attempts counted, rows {[row[1] for row in rows]}")
        if attempts > max_attempts:
            faults.append(f"task {task_id}: {attempts} attempts of {max_attempts}")
        tokens = [row[2] for row in rows]
        if tokens != sorted(set(tokens)):
            faults.append(f"task {task_id}: fencing tokens do not rise: {tokens}")
        if sum(row[3] == "SUCCEEDED" for row in rows) > 1:
            faults.append(f"task {task_id}: several attempts succeeded")
        running = [row for row in rows if row[3] == "RUNNING"]
        if len(running) != (state == "RUNNING"):
            faults.append(f"task {task_id} is {state} with {len(running)} running attempts")
        for earlier, later in zip(rows, rows[1:], strict=False):
            if earlier[5] is None or earlier[5] > later[4]:
                faults.append(f"task {task_id}: attempt {later[1]} began before attempt {earlier[1]} ended")
    return faults


def _runs_were_granted(database: Database, history: list[dict[str, Any]]) -> list[str]:
    """No attempt began before the previous one had ended, ran twice, or ran without a committed start. A finish that
    was answered with COMMITTED is the one that counts. No worker got another application's task."""
    attempts = {
        attempt_id: (task_id, token, state, application_id)
        for attempt_id, task_id, token, state, application_id in database.rows(
            "SELECT a.attempt_id, a.task_id, a.fencing_token, a.state, t.application_id"
            " FROM orbit_attempt a JOIN orbit_task t ON t.task_id = a.task_id"
        )
    }
    runs = Counter(entry["attempt_id"] for entry in history if entry["event"] == "started")
    faults = [f"attempt {attempt_id} ran {count} times" for attempt_id, count in runs.items() if count > 1]
    began = {entry["attempt_id"]: entry["at"] * 1_000_000 for entry in history if entry["event"] == "started"}
    faults += [
        f"attempt {attempt_id} ran while another one had the authority"
        for attempt_id, ended_at in database.rows(
            "SELECT later.attempt_id, earlier.finished_at FROM orbit_attempt later JOIN orbit_attempt earlier"
            " ON earlier.task_id = later.task_id AND earlier.number = later.number - 1"
        )
        if attempt_id in began and (ended_at is None or began[attempt_id] < ended_at)
    ]
    for entry in history:
        if entry["event"] == "started":
            found = attempts.get(entry["attempt_id"])
            if found is None or found[0] != entry["task_id"]:
                faults.append(f"attempt {entry['attempt_id']} ran without a committed start")
            elif found[3] != entry.get("application_id", found[3]):
                faults.append(f"attempt {entry['attempt_id']} ran at another application's worker")
        if entry["event"] == "committed":
            found = attempts.get(entry["attempt_id"])
            if found is None or found[2] in ("RUNNING", "LOST"):
                faults.append(f"attempt {entry['attempt_id']}: told COMMITTED, recorded {found}")
    return faults


def _nothing_began_early(database: Database, history: list[dict[str, Any]]) -> list[str]:
    """A delayed task waits for its time. (`available_at` moves on with a retry and with a wait.)"""
    began = {entry["attempt_id"]: int(entry["at"] * 1_000_000) for entry in history if entry["event"] == "started"}
    return [
        f"task {task_id} began {(available_at - began[attempt_id]) // 1000} ms before its time"
        for task_id, available_at, attempt_id in database.rows(
            "SELECT t.task_id, t.available_at, a.attempt_id FROM orbit_task t JOIN orbit_attempt a"
            " ON a.task_id = t.task_id WHERE t.attempts = 1 AND t.state = 'SUCCEEDED' AND a.state = 'SUCCEEDED'"
        )
        if began.get(attempt_id, available_at) < available_at
    ]


def _limits_held(database: Database, history: list[dict[str, Any]]) -> list[str]:
    """As workers saw it, no more ran at once under authority than a queue or a resource key allows. An UNKNOWN task
    keeps its key."""
    began = {entry["attempt_id"]: entry["at"] for entry in history if entry["event"] == "started"}
    ended = {entry["attempt_id"]: entry["at"] for entry in history if entry["event"] == "ended"}
    moments: dict[tuple[str, int], list[tuple[float, int]]] = defaultdict(list)
    for attempt_id, queue_id, most, resource_ref, limit in database.rows(
        "SELECT a.attempt_id, q.queue_id, q.max_running, t.resource_ref, n.resource_limit FROM orbit_attempt a"
        " JOIN orbit_task t ON t.task_id = a.task_id JOIN orbit_queue q ON q.queue_id = t.queue_id"
        " JOIN orbit_namespace n ON n.namespace_id = t.namespace_id"
        " WHERE a.state NOT IN ('LOST', 'RUNNING') AND (t.resource_ref IS NOT NULL OR q.max_running IS NOT NULL)"
    ):
        if attempt_id in began and attempt_id in ended:
            for name, allowed in ((f"queue {queue_id}", most), (f"resource key {resource_ref}", limit)):
                if allowed is not None and name != "resource key None":
                    moments[name, allowed] += [(began[attempt_id], 1), (ended[attempt_id], -1)]
    for kind, at, resource_ref, limit in database.rows(
        "SELECT e.type, e.created_at, t.resource_ref, n.resource_limit FROM orbit_event e JOIN orbit_task t"
        " ON t.task_id = e.task_id JOIN orbit_namespace n ON n.namespace_id = t.namespace_id"
        " WHERE e.type IN ('UNKNOWN', 'RECONCILED') AND t.resource_ref IS NOT NULL"
    ):
        moments[f"resource key {resource_ref}", limit].append((at / 1_000_000, 1 if kind == "UNKNOWN" else -1))
    return [
        f"{name}: {most} ran at once, limit {limit}"
        for (name, limit), changes in moments.items()
        if (most := max(itertools.accumulate(change for _, change in sorted(changes)))) > limit
    ]


def _cancellations_held(database: Database, history: list[dict[str, Any]]) -> list[str]:
    """What was told CANCELED stays so, and whose worker was asked to stop begins no more unless a person says so."""
    states = dict(database.rows("SELECT task_id, state FROM orbit_task"))
    faults = [
        f"task {entry['task_id']}: told CANCELED, is {states.get(entry['task_id'])}"
        for entry in history
        if entry["event"] == "canceled" and entry["state"] == "CANCELED" != states.get(entry["task_id"])
    ]
    asked: set[str] = set()
    for task_id, kind, data in database.rows(
        "SELECT task_id, type, data FROM orbit_event WHERE type IN ('CANCEL_REQUESTED', 'RECONCILED', 'STARTED')"
        " ORDER BY task_id, revision"
    ):
        if kind == "CANCEL_REQUESTED":
            asked.add(task_id)
        elif kind == "RECONCILED":
            if decided_by(data) == OPERATOR:
                asked.discard(task_id)
        elif task_id in asked:
            faults.append(f"task {task_id} began again although it was to be canceled")
    return faults


def _families_are_whole(database: Database) -> list[str]:
    """An order that succeeded has each of its children once, and all of them had ended before it."""
    return [
        f"task {task_id} succeeded with {count} children, {ended} of them ended before it"
        for task_id, count, ended in database.rows(
            "SELECT t.task_id, COUNT(c.task_id), COUNT(CASE WHEN c.finished_at <= t.finished_at THEN 1 END)"
            " FROM orbit_task t JOIN orbit_handler h ON h.handler_ref = t.handler_ref LEFT JOIN orbit_task c"
            " ON c.parent_task_id = t.task_id WHERE h.handler = 'order' AND t.state = 'SUCCEEDED' GROUP BY t.task_id"
        )
        if (count, ended) != (CHILDREN, CHILDREN)
    ]


def _acceptances_are_audited(database: Database) -> list[str]:
    """The acceptance of each task is in the audit log, once."""
    entries = Counter(
        database.column("SELECT object_id FROM orbit_audit_entry WHERE object_type = 'task' AND revision_after = 1")
    )
    return [
        f"task {task_id} has {entries[task_id]} audit entries of its acceptance"
        for task_id in database.column("SELECT task_id FROM orbit_task")
        if entries[task_id] != 1
    ]


def read_usage(database: Database) -> list[Usage]:
    """Reads every queue and application in one statement, so that all values are of one moment."""
    selects = [
        f"SELECT '{table}', o.{key}, o.max_unfinished, o.max_running, t.unfinished, t.running, t.tasks, t.keyed,"
        " o.unfinished + COALESCE(p.unfinished, 0), o.running + COALESCE(p.running, 0), p.nonzero,"
        f" (SELECT COUNT(q.parts_folded_at) FROM orbit_queue q WHERE q.{key} = o.{key}) FROM {table} o"
        f" LEFT JOIN (SELECT {key}, COUNT(CASE WHEN state NOT IN {ENDS} THEN 1 END) AS unfinished,"
        f" COUNT(CASE WHEN state IN {LEASED} THEN 1 END) AS running, COUNT(*) AS tasks, COUNT(fairness_key) AS keyed"
        f" FROM orbit_task GROUP BY {key}) t ON t.{key} = o.{key}"
        f" LEFT JOIN (SELECT {key}, SUM(unfinished) AS unfinished, SUM(running) AS running, COUNT(*) AS nonzero"
        f" FROM orbit_count_part WHERE unfinished <> 0 OR running <> 0 GROUP BY {key}) p ON p.{key} = o.{key}"
        for table, key in (("orbit_queue", "queue_id"), ("orbit_application", "application_id"))
    ]
    return [
        Usage(table, identity, max_unfinished, max_running, *(int(count or 0) for count in counts))
        for table, identity, max_unfinished, max_running, *counts in database.rows(" UNION ALL ".join(selects))
    ]


def wrong_counts(usages: Iterable[Usage]) -> list[str]:
    return [
        f"{usage.table} {usage.identity}: counters {stored}, rows {counted}"
        for usage in usages
        if (stored := (usage.stored_unfinished, usage.stored_running)) != (counted := (usage.unfinished, usage.running))
    ]


def exceeded_limits(usages: Iterable[Usage]) -> list[str]:
    """For limits that were set before the first task."""
    return [
        f"{usage.table} {usage.identity}: {count} {name}, limit {limit}"
        for usage in usages
        for name, count, limit in (
            ("unfinished", usage.unfinished, usage.max_unfinished),
            ("running", usage.running, usage.max_running),
        )
        if limit is not None and count > limit
    ]


def limit_was_passed(seen: Iterable[int], limit: int) -> bool:
    """For the counts that were seen after a limit was set. It spares admitted tasks, so they may begin above it."""
    return any(later > max(limit, earlier) for earlier, later in itertools.pairwise(seen))


def _resource_keys_are_exact(database: Database) -> list[str]:
    """The counters of resource keys equal a recount."""
    faults = []
    held = dict(
        database.rows(
            "SELECT resource_ref, COUNT(*) FROM orbit_task WHERE resource_ref IS NOT NULL"
            f" AND state IN {(*LEASED, 'UNKNOWN')} GROUP BY resource_ref"
        )
    )
    for resource_ref, count, limit in database.rows(
        "SELECT resource_ref, held, resource_limit FROM orbit_resource_key k"
        " JOIN orbit_namespace n ON n.namespace_id = k.namespace_id"
    ):
        if count != held.get(resource_ref, 0):
            faults.append(f"resource key {resource_ref}: {count} held, {held.get(resource_ref, 0)} in rows")
        if count > limit:
            faults.append(f"resource key {resource_ref}: {count} held, limit {limit}")
    return faults


def _events_are_gapless(database: Database) -> list[str]:
    """Every revision of a task has exactly one event, and the last is the task's own."""
    revisions: dict[str, list[int]] = defaultdict(list)
    for task_id, revision in database.rows(
        f"SELECT task_id, revision FROM orbit_event WHERE type NOT IN {NOTES} ORDER BY task_id, revision"
    ):
        revisions[task_id].append(revision)
    return [
        f"task {task_id} at revision {revision} has events of revisions {revisions[task_id]}"
        for task_id, revision in database.rows("SELECT task_id, revision FROM orbit_task")
        if revisions[task_id] != list(range(1, revision + 1))
    ]


def _plans_left_nothing_out(database: Database) -> list[str]:
    """Every instant of a plan by interval that catches up has its task, up to the next one."""
    faults = []
    for plan_id, activated_at, next_at, text in database.rows(
        "SELECT p.plan_id, p.activated_at, COALESCE(p.next_fire_at, p.last_fired_at), v.definition FROM orbit_plan p"
        " JOIN orbit_plan_version v ON v.plan_id = p.plan_id AND v.version = p.active_version"
    ):
        definition = json.loads(text)
        if "interval_ms" not in definition["schedule"] or definition["misfire"] != "CATCH_UP" or next_at is None:
            continue
        interval = definition["schedule"]["interval_ms"] * 1000
        kept = definition.get("catch_up_limit", CATCH_UP_LIMIT) * interval
        became = {
            fire_time: "MISSED in time" if status == "MISSED" and noticed_at - fire_time < kept else status
            for fire_time, status, noticed_at in database.rows(
                f"SELECT fire_time, status, created_at FROM orbit_plan_firing WHERE plan_id = '{plan_id}'"
            )
        }
        absent = Counter(str(became.get(at)) for at in range(activated_at + interval, next_at, interval))
        # REFUSED: its queue was full. MISSED: more newer ones were due than the plan catches up with.
        faults += [
            f"plan {plan_id}: {count} instants have {what}"
            for what, count in absent.items()
            if what not in ("ACCEPTED", "REFUSED", "MISSED")
        ]
    return faults


def _feed_was_complete(database: Database, history: list[dict[str, Any]]) -> list[str]:
    """Whoever followed the feed of a namespace to its end saw each of its events once, those of a task in order."""
    faults = []
    seen: dict[str, list[tuple[str, str, int]]] = defaultdict(list)
    for entry in history:
        if entry["event"] == "read":
            seen[entry["namespace_id"]] += [(task_id, kind, int(number)) for task_id, kind, number in entry["events"]]
    for namespace_id, events in seen.items():
        written = Counter(
            database.rows(f"SELECT task_id, type, revision FROM orbit_event WHERE namespace_id = '{namespace_id}'")
        )
        missing, foreign = written - Counter(events), Counter(events) - written
        if missing or foreign:
            faults.append(
                f"namespace {namespace_id}: the feed kept back {missing.total()} events, and showed {foreign.total()}"
                " that are not there, or not so often"
            )
        revisions: dict[str, int] = {}
        for task_id, kind, revision in events:
            if revision < revisions.get(task_id, 0):
                faults.append(f"namespace {namespace_id}: the feed showed {kind} of task {task_id} too late")
            revisions[task_id] = revision
    return faults


def _once_is_once(database: Database, books: Books) -> list[str]:
    """What must happen once did so where the task succeeded, and nowhere twice; nobody guessed what became of it, and
    no handler got an error that it had not earned."""
    done = books.count()
    faults = [f"task {task_id}: its work was done {count} times" for task_id, count in done.items() if count > 1]
    for task_id, handler, state, code, attempts, canceled_at in database.rows(
        "SELECT t.task_id, h.handler, t.state, t.error_code, t.attempts, t.cancel_requested_at"
        " FROM orbit_task t JOIN orbit_handler h"
        " ON h.handler_ref = t.handler_ref WHERE t.state = 'FAILED' OR h.handler IN ('once', 'order')"
    ):
        if task_id in books.elsewhere:
            continue
        if state == "SUCCEEDED" and not done[task_id]:
            faults.append(f"task {task_id} succeeded without its work")
        if (handler, state, code) == ("once", "FAILED", "RETRY") and canceled_at is not None:
            continue  # A cancellation overrides the request for a retry.
        # An order may find no node for its children. That is retried, unless a cancellation was requested.
        is_excused = (handler, code) == ("order", "ConnectionLost") and canceled_at is not None
        if state == "FAILED" and handler == "once":
            faults.append(f"task {task_id} failed without anybody's decision")
        elif state == "FAILED" and code not in FAILURES and not is_excused:
            asked = "no cancellation" if canceled_at is None else "a cancellation"
            faults.append(f"task {task_id} ({handler}) failed with {code} after {attempts} attempts and {asked}")
    return faults


def audit_late_results(database: Database, books: Books | None) -> list[str]:
    """A report after the end of a lease changes a task only as a reconciliation. It must be the success of the attempt
    that made the task UNKNOWN, with no decision and no newer attempt since."""
    lost = set(database.rows("SELECT task_id, number FROM orbit_attempt WHERE state = 'LOST'"))
    faults, attempts, previous = [], Counter[str](), None
    for task_id, kind, data in database.rows(
        f"SELECT task_id, type, data FROM orbit_event WHERE type NOT IN {(*NOTES, 'CANCEL_REQUESTED')}"
        " ORDER BY task_id, revision"
    ):
        attempts[task_id] += (kind == "STARTED") - _undoes_a_start(data)
        newest = attempts[task_id]
        if kind == "SUCCEEDED" and (task_id, newest) in lost:
            faults.append(f"task {task_id}: attempt {newest} succeeded without its lease")
        elif kind == "RECONCILED" and decided_by(data) == LATE_RESULT:
            if previous != "UNKNOWN":
                faults.append(f"task {task_id}: a late result changed it after {previous}")
            if (decision := json.loads(data)["decision"]) not in ("SUCCEEDED", "CONTINUE"):
                faults.append(f"task {task_id}: a late result decided {decision}")
            if books is not None and task_id not in books.elsewhere and not books.happened(task_id, newest):
                faults.append(f"task {task_id}: the late result is not that of attempt {newest}")
        previous = kind
    return faults


def _undoes_a_start(data: str | None) -> bool:
    """Whether an event deleted an attempt that no worker ran. The next attempt has its number."""
    return bool(data and json.loads(data).get("reason") == "NOT_DELIVERED")


def decided_by(data: str) -> str:
    """The source of the decision in a RECONCILED event."""
    return str(json.loads(data).get("source", OPERATOR))


def leases_were_kept(database: Database, *, lease_ms: int) -> list[str]:
    """An attempt that nobody reported kept its authority for a lease at least."""
    return [
        f"attempt {attempt_id} lost its lease after {lasted // 1000} of {lease_ms} ms"
        for attempt_id, lasted in database.rows(
            "SELECT a.attempt_id, a.finished_at - a.started_at FROM orbit_attempt a JOIN orbit_task t"
            " ON t.task_id = a.task_id WHERE a.state = 'LOST' AND a.error IS NULL AND t.deadline_at IS NULL"
            f" AND t.attempt_timeout_ms IS NULL AND a.finished_at < a.started_at + {lease_ms * 1000}"
        )
    ]


def slots_were_free(database: Database, slots: Mapping[str, int]) -> list[str]:
    """No worker had more than two tasks running for each of its `slots` that are not safe to repeat, so a kill of it
    and its server would have left no more UNKNOWN. Lost attempts are left out: a sweep ends them much later."""
    moments: dict[tuple[str, str], list[tuple[int, int]]] = defaultdict(list)
    for name, session_id, started_at, finished_at in database.rows(
        "SELECT a.worker_name, a.session_id, a.started_at, a.finished_at FROM orbit_attempt a JOIN orbit_task t"
        " ON t.task_id = a.task_id WHERE t.retry_mode <> 'SAFE' AND a.state NOT IN ('LOST', 'RUNNING')"
    ):
        moments[name, session_id] += [(started_at, 1), (finished_at, -1)]
    return [
        f"worker {name} had {most} tasks running that are not safe to repeat, with {slots[name]} slots"
        for (name, _), changes in moments.items()
        if (most := max(itertools.accumulate(change for _, change in sorted(changes)))) > 2 * slots[name]
    ]


def undone_unsafe_starts(database: Database) -> int:
    """Counts the starts of tasks that are not safe to repeat that were undone, because the worker never ran them."""
    events = database.column(
        "SELECT e.data FROM orbit_event e JOIN orbit_task t ON t.task_id = e.task_id"
        " WHERE t.retry_mode <> 'SAFE' AND e.type IN ('RETRY_SCHEDULED', 'CANCELED')"
    )
    return sum(map(_undoes_a_start, events))


def starts_with_a_finish(database: Database) -> int:
    """Counts the tasks that are not safe to repeat and were started by the transaction of a finish."""
    finishes = set(database.rows("SELECT session_id, finished_at FROM orbit_attempt"))
    starts = database.rows(
        "SELECT a.session_id, a.started_at FROM orbit_attempt a JOIN orbit_task t ON t.task_id = a.task_id"
        " WHERE t.retry_mode <> 'SAFE'"
    )
    return sum(start in finishes for start in starts)
