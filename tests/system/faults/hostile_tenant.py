"""Runs one hostile tenant beside nine quiet ones on two nodes, freezes one node, and judges what the nine notice.

`python -m tests.system.faults.hostile_tenant --minutes 10` measures the nine alone, then beside the hostile one
(`hostile_loads`), audits every task from outside, prints what it found and exits 1 on a broken promise:

- the nine's submit p99 is at most 5 times what it is when they are alone;
- their due tasks and plans start at most 2 s late, but for the 20 s in which the sessions of a dead node are noticed;
- nothing is lost and nothing runs twice, whosever it is.

Two cores hold everything, the load's maker too, so only what changes between the two phases means anything.
"""

import argparse
import contextlib
import itertools
import multiprocessing
import os
import platform
import random
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from websockets.exceptions import WebSocketException

from tests.support import engine
from tests.support.api import Answer, Api
from tests.support.mariadb import start_private_mariadb
from tests.support.server import Credentials, ServerProcess, bootstrap, manage
from tests.support.waiting import eventually
from tests.system.faults.auditor import ENDS, Database, History, audit
from tests.system.faults.hostile_loads import Orders, attack
from tests.system.faults.parties import StubbornWorker, submit_until_known, task
from tools.lifecycle_fakes.storage_node import FakeStorageNode

SLOWER_MAX = 5.0
LATE_SECONDS_MAX = 2.0
DETECTION_SECONDS = 20.0
SUBMITS_PER_SECOND = 2.0  # of each quiet tenant: far from what the machine can do
WORKER_CAPACITY = 16  # as in the first example of the SDK: what is late is late by the nodes, not for want of a slot
PLAN_MS = 2_000
PLANS_AHEAD = 990  # of the hostile tenant, which may have 1,000
ANSWER_SECONDS = 10.0
REST_SECONDS_MAX = 120.0
DATABASE_SESSIONS_MAX = 50  # of one node, however many clients and workers it has
US = 1_000_000


@dataclass(frozen=True)
class Course:
    """How long, how many, and by which dice."""

    alone_seconds: float
    attack_seconds: float
    frozen_seconds: float = 35.0  # longer than the sessions of a dead node live
    tenants: int = 9
    due_at_once: int = 120_000
    force: float = 1.0  # of the hostile tenant: how many connections and plans of what it can have
    seed: int = 1


@dataclass
class Findings:
    """What is wrong, apart: a promise about data, and a bound of time that a busy machine may break by itself."""

    broken: list[str] = field(default_factory=list)
    late: list[str] = field(default_factory=list)
    lines: list[str] = field(default_factory=list)


class Balancer(threading.Thread):
    """Asks every node once a second whether it is ready, as the balancer of `docs/deploy` does."""

    def __init__(self, nodes: Sequence[ServerProcess]) -> None:
        super().__init__(daemon=True)
        self.nodes = nodes
        self.up = [True] * len(nodes)
        self.refused = [0] * len(nodes)  # probes that were not answered with 200 in time
        self._turns = itertools.count()
        self.stopped = threading.Event()

    def run(self) -> None:
        while not self.stopped.wait(1):
            for number, node in enumerate(self.nodes):
                self.up[number] = node.readiness(timeout=2) == 200
                self.refused[number] += not self.up[number]

    def choose(self) -> int:
        ready = [number for number, up in enumerate(self.up) if up] or list(range(len(self.nodes)))
        return ready[next(self._turns) % len(ready)]


class BalancedApi(Api):
    """The API behind the balancer: any node that is up answers."""

    def __init__(self, balancer: Balancer, token: str) -> None:
        super().__init__(balancer.nodes[0].url, token)
        self._balancer = balancer
        self._apis = [Api(node.url, token, timeout=ANSWER_SECONDS) for node in balancer.nodes]

    def call(self, *arguments: Any, **more: Any) -> Answer:
        return self._apis[self._balancer.choose()].call(*arguments, **more)


@dataclass(frozen=True)
class Submitted:
    """One submit: when it began, how long its definite answer took, and whether a node went silent over it."""

    at: float
    seconds: float
    lost_answers: int


class QuietTenant:
    """Submits now and for later, has a plan, and runs all of it with one worker."""

    def __init__(self, number: int, credentials: Credentials, balancer: Balancer, course: Course) -> None:
        self.credentials = credentials
        self.queue_id = credentials.queues["work"]
        self.submitted: list[Submitted] = []
        self._balancer = balancer
        self._api = BalancedApi(balancer, credentials.token)
        self._random = random.Random(f"{course.seed} {number}")
        self._lost_answers = 0
        path = engine.directory() / f"quiet-{credentials.application_id}"
        self.histories = [path.with_suffix(".client"), path.with_suffix(".worker")]
        self._client_history, worker_history = (History(one) for one in self.histories)
        self._worker = StubbornWorker(
            balancer.nodes[number % len(balancer.nodes)].websocket_url, credentials.token, self.queue_id,
            worker_history, self._other_node, patience_seconds=3600, in_step=True, capacity=WORKER_CAPACITY,
        )  # fmt: skip

    def make_plan(self) -> str:
        definition = {"schedule": {"interval_ms": PLAN_MS}, "misfire": "CATCH_UP", "overlap": "ALLOW",
                      "task": task(self.queue_id, 0)}  # fmt: skip
        answer = self._api.post("/v1/plans", {"name": "steady", "definition": definition}).expect(201)
        return str(answer.data["plan"]["plan_id"])

    def submit_until(self, stopped: threading.Event) -> None:
        """Every other task is for later; the pauses are not in step with anybody's."""
        for number in itertools.count():
            if stopped.wait(self._random.uniform(0.5, 1.5) / SUBMITS_PER_SECOND):
                return
            later = {"delay_ms": self._random.randrange(500, 4_000)} if number % 2 else {}
            self._lost_answers = 0
            begin = time.time()
            key = f"{self.credentials.application_id}-{number}"
            submit_until_known(
                self._api, key, task(self.queue_id, number, **later), self._client_history, self._answer_lost
            )
            self.submitted.append(Submitted(begin, time.time() - begin, self._lost_answers))

    def work_until(self, finished: threading.Event) -> None:
        self._worker.work_until(finished.is_set)

    def storage_node_fault(self) -> str | None:
        """What went wrong when a storage node of this tenant said who it is."""
        node = FakeStorageNode(
            name="quiet", token=self.credentials.token,
            url=self._balancer.nodes[self._balancer.choose()].websocket_url + "/v1/nodes/connect",
        )  # fmt: skip
        try:
            node.connect()
            node.wait_for(lambda event: event["event"] == "hello", seconds=ANSWER_SECONDS)
        except (OSError, WebSocketException, TimeoutError) as error:
            return f"a quiet tenant's storage node was not let in: {error!r}"
        finally:
            node.disconnect()
        return None

    def _answer_lost(self) -> None:
        self._lost_answers += 1

    def _other_node(self) -> None:
        time.sleep(self._random.uniform(0.2, 1.0))
        self._worker.url = self._balancer.nodes[self._balancer.choose()].websocket_url


class Machine:
    """Who used the processors since it was last asked."""

    def __init__(self, processes: dict[str, int]) -> None:
        self.processes = processes
        self._seen = self._read()

    def _read(self) -> dict[str, float]:
        ticks = os.sysconf("SC_CLK_TCK")
        used = {"at": time.monotonic()}
        for name, pid in self.processes.items():
            words = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
            used[name] = (int(words[11]) + int(words[12])) / ticks
        whole = [int(word) for word in Path("/proc/stat").read_text().split("\n")[0].split()[1:9]]
        used["everybody"] = (sum(whole) - whole[3] - whole[4]) / ticks
        return used

    def shares(self) -> str:
        before, self._seen = self._seen, self._read()
        capacity = (self._seen["at"] - before["at"]) * (os.cpu_count() or 1)
        shares = {name: (now - before.get(name, 0)) / capacity for name, now in self._seen.items() if name != "at"}
        return ", ".join(f"{name} {share:.0%}" for name, share in shares.items())


def run(url: str, course: Course, **processes: int) -> Findings:
    """The whole course on the migrated, empty database `url`; `processes` are further ones whose work is to be told."""
    findings = Findings()
    whole = ("--queue", "work", "--queue", "idle")
    hostile = bootstrap(url, application="hostile", namespace="one", more=whole)
    quiet = [bootstrap(url, application=f"quiet {n}", namespace="one", more=whole) for n in range(course.tenants)]
    with contextlib.ExitStack() as stack:
        nodes = [ServerProcess(url, ORBIT_NODE_ID=f"node-{number}") for number in range(2)]
        for node in nodes:
            stack.callback(node.stop)
            node.start()
        waiting_task = _prepare_backlog(url, nodes[0], hostile, course)
        balancer = Balancer(nodes)
        balancer.start()
        stack.callback(balancer.stopped.set)
        tenants = [QuietTenant(number, one, balancer, course) for number, one in enumerate(quiet)]
        pool = stack.enter_context(ThreadPoolExecutor(2 * len(tenants)))
        stopped, finished = threading.Event(), threading.Event()
        stack.callback(finished.set)
        stack.callback(stopped.set)
        plans = [tenant.make_plan() for tenant in tenants]
        parties = [pool.submit(tenant.submit_until, stopped) for tenant in tenants]
        parties += [pool.submit(tenant.work_until, finished) for tenant in tenants]
        processes |= {f"node {n}": node.process.pid for n, node in enumerate(nodes) if node.process is not None}
        machine = Machine({**processes, "quiet tenants": os.getpid()})
        database = stack.enter_context(Database(url))

        time.sleep(course.alone_seconds)
        findings.lines.append(f"processors, alone: {machine.shares()}")
        attack_at = time.time()
        _make_plans(database, nodes[0], hostile, course)
        orders = Orders(
            urls=[node.url for node in nodes], token=hostile.token, work_queue=hostile.queues["work"],
            idle_queue=hostile.queues["idle"], waiting_task=waiting_task, seed=course.seed,
            force=course.force,
        )  # fmt: skip
        with _under_attack(orders, findings) as machine.processes["hostile tenant"]:
            time.sleep(min(course.attack_seconds / 2, course.attack_seconds - course.frozen_seconds - 5))
            findings.late += [fault for tenant in tenants if (fault := tenant.storage_node_fault())]
            sessions = _count_sessions(database)
            findings.lines.append(f"database sessions of two nodes: {sessions}")
            if sessions > 2 * DATABASE_SESSIONS_MAX:
                findings.broken.append(f"the nodes hold {sessions} database sessions")
            nodes[1].signal(signal.SIGSTOP)
            frozen_at = time.time()
            time.sleep(course.frozen_seconds)
            nodes[1].signal(signal.SIGCONT)
            time.sleep(max(0.0, attack_at + course.attack_seconds - time.time()))
            findings.lines.append(f"processors, attacked: {machine.shares()}")
            stopped.set()
            ended_at = time.time()
        behind = f"SELECT 1 FROM orbit_plan WHERE next_fire_at < {ended_at * US:.0f} AND plan_id IN ({_listed(plans)})"
        applications = _listed(one.application_id for one in quiet)
        with contextlib.suppress(AssertionError):  # what is left is found below
            eventually(lambda: not database.rows(behind), REST_SECONDS_MAX)
            for tenant, plan_id in zip(tenants, plans, strict=True):
                BalancedApi(balancer, tenant.credentials.token).post(f"/v1/plans/{plan_id}:pause", {}).expect(200)
            eventually(lambda: not _unfinished(database, applications), REST_SECONDS_MAX)
        findings.lines.append(f"at rest {time.time() - ended_at:.0f} s after the attack")
        finished.set()
        findings.late += [f"a quiet tenant fell: {error!r}" for one in parties if (error := one.exception())]
        findings.lines.append(f"probes of /readyz that failed: {balancer.refused}, node 1 was frozen for some")
        balancer.stopped.set()
        for node in nodes:
            if node.stop() != 0:
                findings.broken.append(f"{node.url} did not end in order")
        slowed = {event.get("caller") for node in nodes for event in node.log_events()}
        findings.lines.append(
            f"quiet tenants that were throttled: {sum(one.application_id in slowed for one in quiet)}"
        )

        frozen = (frozen_at, frozen_at + course.frozen_seconds)
        _judge_submits([one for tenant in tenants for one in tenant.submitted], attack_at, frozen, findings)
        _judge_starts(database, applications, attack_at, frozen_at, findings)
        _judge_plans(database, plans, ended_at, findings)
        findings.late += _unfinished(database, applications)
        findings.broken += audit(database, History.read(p for one in tenants for p in one.histories), at_rest=False)
    return findings


@contextlib.contextmanager
def _under_attack(orders: Orders, findings: Findings) -> Iterator[int]:
    """The hostile tenant is at work, in a process of its own; then its answers are counted."""
    spawn = multiprocessing.get_context("spawn")
    ours, theirs = spawn.Pipe()
    process = spawn.Process(target=attack, args=(orders, theirs), daemon=True)
    process.start()
    assert process.pid is not None
    try:
        yield process.pid
        ours.send("stop")
        answers: Counter[tuple[str, str]] = (
            ours.recv() if ours.poll(REST_SECONDS_MAX) else Counter({("fell", "silent"): 1})
        )
        for name in dict.fromkeys(name for name, _ in sorted(answers)):
            told = ", ".join(f"{status} {n:,}" for (one, status), n in sorted(answers.items()) if one == name)
            findings.lines.append(f"hostile: {name}: {told}")
    finally:
        process.kill()
        process.join()


def _prepare_backlog(url: str, node: ServerProcess, hostile: Credentials, course: Course) -> str:
    """Tasks of the hostile tenant that are all due at one moment of the attack. Gives one more that is due much later.

    One is accepted by the API; the database copies its rows, whatever columns they have.
    """
    with Api(node.url, hostile.token) as api:
        waiting = api.submit(hostile.queues["idle"], delay_ms=86_400_000).expect(201).data["receipt"]["task_id"]
        seconds = course.due_at_once / 6_000 + course.alone_seconds + course.attack_seconds / 5
        sample = api.submit(hostile.queues["work"], delay_ms=int(seconds * 1000)).expect(201).data["receipt"]["task_id"]
    database = Database(url)
    schema = "current_schema()" if database.is_postgresql else "DATABASE()"
    for table, of_task, fresh in (
        ("orbit_task", "task_id", ()),
        ("orbit_idempotency_record", "task_id", ("record_id", "idempotency_key")),
        ("orbit_event", "task_id", ("event_id",)),
        ("orbit_audit_entry", "object_id", ("audit_id",)),
    ):
        columns = database.column(
            f"SELECT column_name FROM information_schema.columns WHERE table_schema = {schema}"
            f" AND table_name = '{table}' AND is_generated = 'NEVER' AND column_name <> 'position'"
        )
        copied = [_id_of_copy(one) if one in (of_task, *fresh) else one for one in columns]
        last = course.due_at_once - 1
        database.rows(
            f"INSERT INTO {table} ({', '.join(columns)}) SELECT {', '.join(copied)}"
            f" FROM {table}, {_numbers(database, last)} WHERE {of_task} = '{sample}'"
        )
    for table, key in (("orbit_queue", "queue_id"), ("orbit_application", "application_id")):
        database.rows(
            f"UPDATE {table} SET unfinished = unfinished + {last}"
            f" WHERE {key} = (SELECT {key} FROM orbit_task WHERE task_id = '{sample}')"
        )
    database.close()
    return str(waiting)


def _make_plans(database: Database, node: ServerProcess, hostile: Credentials, course: Course) -> None:
    """Nearly all plans that the hostile tenant may have: it made them before its flood, which lets few through."""
    definition = {"schedule": {"interval_ms": 1000}, "misfire": "CATCH_UP", "overlap": "ALLOW",
                  "task": task(hostile.queues["work"], 0)}  # fmt: skip
    with Api(node.url, hostile.token) as api:
        plan = api.post("/v1/plans", {"name": "first", "definition": definition}).expect(201).data["plan"]
    copy_id = _id_of_copy("plan_id")
    copies = f"{_numbers(database, round(PLANS_AHEAD * course.force))} WHERE plan_id = '{plan['plan_id']}'"
    same = "version, definition, created_at"
    database.rows(
        f"INSERT INTO orbit_plan_version (plan_id, {same}) SELECT {copy_id}, {same} FROM orbit_plan_version, {copies}"
    )
    same = "namespace_id, active_version, versions, paused, revision, activated_at, missed, created_at, updated_at"
    database.rows(
        f"INSERT INTO orbit_plan (plan_id, name, next_fire_at, {same})"
        f" SELECT {copy_id}, seq, activated_at + {US}, {same} FROM orbit_plan, {copies}"
    )


def _numbers(database: Database, last: int) -> str:
    """A table whose column `seq` counts from 1 to `last`."""
    return f"generate_series(1, {last}) AS seq" if database.is_postgresql else f"seq_1_to_{last}"


def _id_of_copy(column: str) -> str:
    return f"CONCAT(LEFT({column}, 24), LPAD(CONCAT(seq), 8, '0'))"


def _count_sessions(database: Database) -> int:
    if database.is_postgresql:
        return database.value("SELECT COUNT(*) FROM pg_stat_activity WHERE datname = current_database()")
    return database.value("SELECT COUNT(*) FROM information_schema.processlist WHERE db = DATABASE()")


def _listed(ids: Iterable[str]) -> str:
    return ", ".join(f"'{one}'" for one in ids)


def _unfinished(database: Database, applications: str) -> list[str]:
    rows = database.rows(
        f"SELECT task_id, state FROM orbit_task WHERE application_id IN ({applications})"
        f" AND state NOT IN ({_listed(ENDS)})"
    )
    return [f"quiet task {task_id} is still {state}" for task_id, state in rows]


def _judge_submits(
    submitted: list[Submitted], attack_at: float, frozen: tuple[float, float], findings: Findings
) -> None:
    """An answer that the frozen node took with it says nothing about the hostile tenant; all others count."""

    def taken(one: Submitted) -> bool:
        return one.lost_answers > 0 and one.at < frozen[1] and one.at + one.seconds > frozen[0]

    alone = sorted(one.seconds for one in submitted if one.at + one.seconds < attack_at)
    beside = sorted(one.seconds for one in submitted if one.at >= attack_at and not taken(one))
    lost = sum(one.lost_answers for one in submitted if not taken(one))
    ratios = [_quantile(beside, part) / _quantile(alone, part) for part in (0.5, 0.99)]
    findings.lines.append(
        f"submits: {len(alone)} alone, {len(beside)} attacked; p50 {ratios[0]:.1f} times, p99 {ratios[1]:.1f} times"
        f" ({_quantile(alone, 0.99) * 1000:.0f} -> {_quantile(beside, 0.99) * 1000:.0f} ms),"
        f" slowest {max(beside):.1f} s, answers lost {lost}; {sum(map(taken, submitted))} went on at the other node"
    )
    if ratios[1] > SLOWER_MAX:
        findings.late.append(f"the quiet tenants' submit p99 is {ratios[1]:.1f} times their own")


def _quantile(ordered: list[float], part: float) -> float:
    return ordered[min(len(ordered) - 1, int(len(ordered) * part))]


def _judge_starts(
    database: Database, applications: str, attack_at: float, frozen_at: float, findings: Findings
) -> None:
    """From the moment a task was due (a plan's: its fire time) to its first start, by the database's clock."""
    rows = database.rows(
        "SELECT CASE WHEN f.fire_time IS NOT NULL THEN 'plans' WHEN t.available_at > t.created_at THEN 'for later'"
        " ELSE 'at once' END, COALESCE(f.fire_time, t.available_at), a.started_at, t.attempts FROM orbit_task t"
        " JOIN orbit_attempt a ON a.task_id = t.task_id AND a.number = 1"
        " LEFT JOIN orbit_plan_firing f ON f.plan_id = t.plan_id AND f.task_id = t.task_id"
        f" WHERE t.application_id IN ({applications})"
    )
    again = sum(attempts != 1 for *_, attempts in rows)
    if again:
        findings.broken.append(f"{again} quiet tasks that may run once had several attempts")
    for kind in ("at once", "for later", "plans"):
        latest = {"alone": 0.0, "attacked": 0.0, "node frozen": 0.0}
        late = 0
        of_kind = [(due / US, started / US) for one, due, started, _ in rows if one == kind]
        for due, started in of_kind:
            noticed = frozen_at + DETECTION_SECONDS
            in_detection = frozen_at - LATE_SECONDS_MAX <= due < noticed
            phase = "alone" if started < attack_at else "node frozen" if in_detection else "attacked"
            latest[phase] = max(latest[phase], started - due)
            late += started - (max(due, noticed) if in_detection else due) > LATE_SECONDS_MAX
        told = ", ".join(f"{phase} {seconds:.1f} s" for phase, seconds in latest.items())
        findings.lines.append(f"starts, {kind}: {len(of_kind)}, {late} too late; latest: {told}")
        if late:
            findings.late.append(f"{late} of {len(of_kind)} quiet tasks ({kind}) started too late")


def _judge_plans(database: Database, plans: Sequence[str], ended_at: float, findings: Findings) -> None:
    """Every instant of every quiet plan has its task."""
    for plan_id in plans:
        ((activated_at, next_at),) = database.rows(
            f"SELECT activated_at, next_fire_at FROM orbit_plan WHERE plan_id = '{plan_id}'"
        )
        fired = dict(database.rows(f"SELECT fire_time, status FROM orbit_plan_firing WHERE plan_id = '{plan_id}'"))
        absent: Counter[str] = Counter()
        last = min(int((ended_at - LATE_SECONDS_MAX) * US), next_at or sys.maxsize)  # what is still to come is late
        for at in range(activated_at + PLAN_MS * 1000, last, PLAN_MS * 1000):
            if fired.get(at) != "ACCEPTED":
                absent[str(fired.get(at))] += 1
        findings.broken += [f"plan {plan_id}: {count} instants have {what}" for what, count in absent.items()]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--due", type=int, default=120_000, help="tasks that are due at once")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    seconds = options.minutes * 60
    course = Course(seconds / 5, seconds * 4 / 5, due_at_once=options.due, seed=options.seed)
    with start_private_mariadb(buffer_pool="1G") as server:
        print(f"MariaDB {server.version}, Python {platform.python_version()}, {os.cpu_count()} processors, {course}")
        manage(server.url, "migrate", "--verbosity", "0")
        findings = run(server.url, course, MariaDB=server.process.pid)
    print(*findings.lines, sep="\n")
    wrong = findings.broken + findings.late
    print(f"{len(wrong)} broken promises", *wrong[:50], sep="\n  ")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
