"""Injects faults into nodes, workers, clients and the database under load, and audits every task from outside.

`python -m tests.system.faults.torture --minutes 10 --seed 1` (or `make torture`) starts a private database, two nodes
whose TLS connections to it can lose answers, clients and workers of two applications, and four Django projects. Several
series of faults, dealt from the seed, run side by side: for the database, for processes, for each project, for the one
of the Celery project's three copies that holds the shared jobs, old snapshots, and limits that are set and removed. At
the end everything is repaired, all work must end, and the auditor joins what everybody was told with the rows. Exits 1
on a broken promise, or if a kind of fault or of load occurred too rarely.
"""

import math
import random
import signal
import subprocess
import sys
import time
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from email.utils import parsedate_to_datetime
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import httpx2

from orbit_sdk.worker.session.offers import FINISHES_MIN
from tests.support.database_proxy import CLEAR_TEXT
from tests.support.server import ROOT, Credentials, bootstrap
from tests.system.faults import keyed_load
from tests.system.faults.acts import Act, freeze
from tests.system.faults.audit_bursts import audit_bursts
from tests.system.faults.audit_celery import audit_celery, celery_task_ids
from tests.system.faults.audit_failures import MODULE, courier_task_ids
from tests.system.faults.audit_keys import audit_key_rows, audit_keys
from tests.system.faults.audit_outbox import LOSSES_MAX, audit_outbox
from tests.system.faults.audit_outcomes import audit_outcomes, audited_task_ids, read_evidence
from tests.system.faults.audit_retry_requests import audit_retry_requests
from tests.system.faults.audit_sequences import LOOKS, audit_sequences, count_refusals, read_calls, read_tasks
from tests.system.faults.audit_snoozes import audit_snoozes, read_attempts
from tests.system.faults.audit_unique import audit_unique, unique_tasks
from tests.system.faults.auditor import (
    ENDS,
    Books,
    Database,
    History,
    Report,
    audit,
    audit_rows,
    decided_by,
    leases_were_kept,
    slots_were_free,
    starts_with_a_finish,
    undone_unsafe_starts,
)
from tests.system.faults.count_samples import CountSamples
from tests.system.faults.courier_processes import SEQUENCE_ROWS, Courier
from tests.system.faults.database_servers import DatabaseServer, outage_errors
from tests.system.faults.depot_processes import KILLS, Depot
from tests.system.faults.killable import CONCURRENCY, SAFE, SECRET, AnyNode, Orders
from tests.system.faults.limit_changes import LimitChanges
from tests.system.faults.load_minimums import (
    CASES_MIN,
    COURIER_MIN,
    LIMITS_MIN,
    OUTCOMES_MIN,
    PARTS_MIN,
    SEQUENCES_MIN,
    celery_too_rare,
    too_rare,
)
from tests.system.faults.parties import ANSWER_SECONDS, HANDLER
from tests.system.faults.projects import WEB, WORKER, Project
from tests.system.faults.shop_processes import Shop
from tests.system.faults.snapshots import Snapshots
from tests.system.faults.stage import (
    DATABASES,
    PAUSE_SECONDS,
    PROCESSES,
    Stage,
    Tls,
    WallClock,
    argument_parser,
    listed,
    run_and_report,
)
from tests.system.faults.takeovers import Takeovers
from tests.system.faults.teller_processes import Teller

NODES = 2
QUEUE_MAX = 1_000  # so that the workers meet what was just accepted: to be canceled, or about to expire
TENANTS = 2
WORKERS = 2  # of a tenant: what one loses, the other goes on with
# Of one more worker, which serves a queue of short tasks. One round of finishes earns it a reserve, on any machine.
BRIEF_SLOTS = FINISHES_MIN
SETTINGS = {"ORBIT_RESERVATION_MS": "3000", "ORBIT_LEASE_MS": "6000", "ORBIT_FINISH_GRACE_MS": "1000"}
POOLED = {"ORBIT_DATABASE_CONNECTIONS": "6"}  # for one node; the other has a connection for each thread
LOOK_SECONDS = 3.0  # between two audits of everything at work, or twenty times as long as one took
PATIENCE_SECONDS = 240.0
GIVEN_UP_SECONDS = 180  # by then a node knows of workers that died together with theirs
DECISION_SECONDS = 2.0  # an operator is no machine
KINDS_MIN = 10
CLOCK_HOURS = -25, -1, 0, 1, 25
PLAN_MS, PLAN_MS_SATURATED = 1_000, 4_000  # A plan that falls behind for a whole run prolongs its end.
SHOP_PAUSE_SECONDS, SHOP_PAUSE_SECONDS_WITH_BULK = 0.3, 3.0  # So does a backlog in the shop.
LIGHT_PAUSE_SECONDS = 6.0  # at most, before a client's request
ACCEPTED = "SELECT COUNT(*) FROM orbit_task WHERE plan_id IS NULL AND parent_task_id IS NULL"
UNFINISHED = f"SELECT COUNT(*) FROM orbit_task WHERE state NOT IN {ENDS}"
DECISIONS = "SELECT data FROM orbit_event WHERE type = 'RECONCILED'"
IDLE_KEYS = "SELECT COUNT(expires_at) + (SELECT COUNT(*) FROM orbit_key_backlog) FROM orbit_fairness_key"
DEBOUNCED = 0.04  # the share of a client's tasks
UNIQUE, UNIQUE_IN_BURSTS = 0.08, 0.4  # likewise
COUNT_TABLES = "orbit_queue", "orbit_count_part", "orbit_application"
TELLER_SLOTS = 8
BULK_SLOTS, BULK_QUEUE_MAX = 64, 5_000
BULK_RATE_MAX = 12  # tasks per second of one client, which spends most of its time waiting for a fault to end


class Torture(Stage):
    """Everything that is at work, and what can be done to it."""

    # Anything; a submit; a start; a report; a plan that fires.
    statements: Sequence[bytes] = (
        *(b"", b"INTO orbit_idempotency", b"INTO orbit_attempt", b"report_digest", b"INTO orbit_plan_firing"),
    )
    losses_in_a_row = 8, 20

    def __init__(
        self,
        server: DatabaseServer,
        *,
        seed: int,
        tasks: int = 0,
        patience: float = PATIENCE_SECONDS,
        beside: Path | None = None,
        clock_steps: bool = False,
        cases_min: int = 0,
        bulk: float = 0,
        transfers: int = 0,
        light: bool = False,
    ) -> None:
        """`tasks`: the run ends once so many were accepted. `beside`: a checkout of another version, which may not know
        fairness, debounce and unique keys, so the load then has none. `cases_min`: of each kind of fault and each case
        in `load_minimums`. `bulk`: further tasks per second that are cheap to run. `transfers`: `atomic` tasks per
        second. They come with `reconcile` tasks, whose waiting time can add a minute to the run. `light`: for a busy
        machine."""
        checkouts = [ROOT] if beside is None else [ROOT, beside.resolve()]
        self.clocks = [WallClock(self.folder / f"{number}.clock") for number in range(NODES) if clock_steps]
        settings = [SETTINGS | clock.environ for clock in self.clocks] or [SETTINGS] * NODES
        tls, self.has_keys = Tls(self.folder, server), beside is None
        self.shop = Shop(server, self.folder, tls) if self.has_keys else None
        if beside is None:
            settings[-1] = settings[-1] | POOLED
        if self.shop and server.has_node_relay and not clock_steps:  # a relay postpones entries by its own clock
            settings[0] = settings[0] | self.shop.relay_in_node
        super().__init__(server.url, seed=seed, patience=patience, settings=settings, checkouts=checkouts, tls=tls)
        self.server, self.tasks, self.cases_min, self.bulk = server, tasks, cases_min, bulk
        self.transfers, self.light = transfers, light
        self.plan_ms = PLAN_MS_SATURATED if bulk or transfers or light else PLAN_MS
        self.teller = Teller(server, self, tls) if transfers and beside is None else None
        self.depot = Depot(server, self, tls) if beside is None else None
        self.courier = Courier(server, self, tls) if cases_min and beside is None else None
        self.projects: list[Project] = [one for one in (self.shop, self.teller, self.depot, self.courier) if one]
        self.takeovers = Takeovers(self.depot, self) if self.depot else None
        self.snapshots = Snapshots([self.database, *(project.database for project in self.projects)], self.stopped)
        self.samples = CountSamples(self)
        self.limit_changes = LimitChanges(self, server, self.samples)
        self.poll_seconds = max(2.0, tasks / 10_000)  # each poll scans the tasks
        if self.has_keys:
            self.statements = (*self.statements, b"orbit_key_backlog", b"superseded_by =", b"orbit_unique_key")
        if self.courier:
            self.statements = (*self.statements, b"orbit_sequence_place")
        self.books = Books(self.folder)
        self.tenants = [
            bootstrap(server.url, application=f"tenant {number}", namespace="one") for number in range(TENANTS)
        ]
        self.parties: dict[str, tuple[str, Orders]] = {}  # name -> role, orders
        self.newest: dict[int, str] = {}  # tenant -> the last task that its operator saw
        self.handed_over = 0  # tasks started by a finish; counted only until there is one

    def start(self) -> list[Callable[[], None]]:
        observers: list[Callable[[], None]] = [self.look, self.samples.watch]
        if self.depot:  # First, because its workers are slow to start on a busy machine.
            self.depot.start()
        if self.courier:
            self.courier.start()
            self.samples.changing.add(self.courier.operator.queues["narrow"])
            operator = self.courier.operator
            observers += [operator.run, operator.fill_queue_in_turns, self.courier.watch_snoozes]
        if self.teller:  # Its tenant has no operator.
            self.teller.start(transfers=sys.maxsize, rate=self.transfers, workers=WORKERS, slots=TELLER_SLOTS)
        loads = []
        for number, tenant in enumerate(self.tenants):
            limits = {"work": {"max_unfinished": QUEUE_MAX}, "narrow": {"max_running": 4}, "brief": {}, "open": {}}
            if self.has_keys:
                limits["limited"] = {"max_unfinished": QUEUE_MAX, **keyed_load.queue_defaults(number)}
            queues = {name: str(self.api(tenant).make_queue(**limit)["queue_id"]) for name, limit in limits.items()}
            unlimited = [queues[name] for name, limit in limits.items() if not limit]
            self.limit_changes.add(self.api(tenant), f"tenant {number}", tenant.application_id, unlimited)
            # The second tenant has keys in one queue only, so that queues without any key are tested too.
            keyed_queues = [name for name in queues if self.has_keys and (number == 0 or name == "limited")]
            if self.has_keys:
                observers.append(self._limit_keys(number, queues["limited"]))
            self._make_plan(tenant, queues["work"], {"fairness_key": "plan"} if "work" in keyed_queues else {})
            loads.append((number, queues, keyed_queues))
        if self.shop:
            self.api(self.shop.tenant).make_queue(name="default")
        for load in loads:  # Last, because they saturate the machine, which would slow the requests above.
            self._start_parties(*load)
        if self.bulk:
            self.tenants.append(self._start_bulk())
        if self.shop:
            is_slow = self.bulk or self.light
            self.shop.start(self.urls, pause=SHOP_PAUSE_SECONDS_WITH_BULK if is_slow else SHOP_PAUSE_SECONDS)
            self.tenants.append(self.shop.tenant)
            observers.append(self.look_at_keys)
        self.tenants += [project.tenant for project in (self.depot, self.courier) if project]
        return [*observers, *(partial(self.operate, number) for number in range(len(self.tenants)))]

    def _limit_keys(self, number: int, queue_id: str) -> Callable[[], None]:
        """Returns the operator who pauses and resumes keys of the queue."""
        api = AnyNode(self.urls, self.tenants[number].token, timeout=ANSWER_SECONDS)
        operator = keyed_load.KeyOperator(api, queue_id, History(self.folder / f"keys-{number}.history"))
        operator.set_limits(keyed_load.queue_defaults(number))
        return partial(operator.pause_in_turn, self.stopped, random.Random(f"{self.seed} keys {number}"))

    def _make_plan(self, tenant: Credentials, queue_id: str, more: dict[str, str]) -> None:
        task = {"queue_id": queue_id, **HANDLER, "payload": 0, "retry": SAFE, **more}
        definition = {"schedule": {"interval_ms": self.plan_ms}, "misfire": "CATCH_UP", "catch_up_limit": 1_000,
                      "overlap": "ALLOW", "task": task}  # fmt: skip
        self.api(tenant).post("/v1/plans", {"name": "steady", "definition": definition}).expect(201)

    def _start_party(
        self, tenant: Credentials, role: str, name: str, node: int, served: dict[str, str], slots: int, **more: Any
    ) -> None:
        urls = self.urls[node % NODES :] + self.urls[: node % NODES]
        orders = Orders(
            name, self.seed, urls, tenant.token, tenant.application_id, served, str(self.folder), slots, **more
        )
        self.parties[name] = role, orders
        self.processes[name] = orders.start(role)

    def _start_bulk(self) -> Credentials:
        """Returns the tenant of the bulk load, which would otherwise fill the queues and displace the other kinds."""
        tenant = bootstrap(self.server.url, application="bulk", namespace="one")
        queues = {"work": str(self.api(tenant).make_queue(max_unfinished=BULK_QUEUE_MAX)["queue_id"])}
        clients = math.ceil(self.bulk / BULK_RATE_MAX)
        pace = {"bulk_rate": self.bulk / clients, "began_at": time.time()}
        for one in range(clients):
            keyed_queues = ["work"] if self.has_keys and one == 0 else []
            self._start_party(tenant, "client", f"bulk-{one}", one, queues, 0, keyed_queues=keyed_queues, **pace)
        for one in range(WORKERS):
            self._start_party(tenant, "worker", f"worker-bulk-{one}", one, queues, BULK_SLOTS)
        return tenant

    def _start_parties(self, number: int, queues: dict[str, str], keyed_queues: list[str]) -> None:
        start = partial(self._start_party, self.tenants[number])
        shares = {"debounced": DEBOUNCED, "unique": UNIQUE, "on_request": True} if self.has_keys else {}
        shares |= {"pause": LIGHT_PAUSE_SECONDS} if self.light else {}
        for one in range(NODES if self.bulk else 1):  # so that their tasks keep their share of the total
            start("client", f"client-{number}-{one}", number + one, queues, 0, keyed_queues=keyed_queues, **shares)
        if self.has_keys:  # at the other node, with the same debounce keys and unique keys
            shares = {"debounced": 1, "unique": UNIQUE_IN_BURSTS}
            start("client", f"bursts-{number}", number + 1, queues, 0, keyed_queues=keyed_queues, **shares)
        brief = {"brief": queues["brief"]}
        others = {name: queue_id for name, queue_id in queues.items() if name not in brief}
        for one in range(WORKERS):
            start("worker", f"worker-{number}-{one}", one, others, CONCURRENCY)
        start("worker", f"worker-{number}-brief", number, brief, BRIEF_SLOTS)

    def database(self) -> Database:
        return Database(self.server.url)

    def api(self, tenant: Credentials) -> AnyNode:
        return AnyNode(self.urls, tenant.token, timeout=15)

    # -- faults of processes

    def kill_party(self, role: str, dice: random.Random) -> None:
        name = self._one(role, dice)
        self.processes[name].kill()
        self.processes[name].wait()
        time.sleep(dice.uniform(0, 1))
        self.processes[name] = self.parties[name][1].start(role)

    def freeze_party(self, role: str, dice: random.Random) -> None:
        freeze(self.processes[self._one(role, dice)].pid, dice)

    def step_clock(self, dice: random.Random) -> int:
        """It stays wrong until its next step. Counts only if the node's answers show it."""
        clock, url = dice.choice(list(zip(self.clocks, self.urls, strict=True)))
        clock.set(dice.choice([hours for hours in CLOCK_HOURS if hours != clock.hours]))
        time.sleep(2)
        told = parsedate_to_datetime(httpx2.get(f"{url}/livez", trust_env=False, timeout=60).headers["Date"])
        return round((told.timestamp() - time.time()) / 3600) == clock.hours

    def _one(self, role: str, dice: random.Random) -> str:
        return dice.choice([name for name, (its, _) in self.parties.items() if its == role])

    # -- faults of the database and of the way to it

    def hold_locks(self, dice: random.Random) -> int:
        """Somebody changes queues, applications or the parts of their counts by hand, and thinks about it."""
        with self.database() as database:
            database.rows("START TRANSACTION")
            try:
                database.rows(f"SELECT * FROM {dice.choice(COUNT_TABLES)} FOR UPDATE")
            except outage_errors():  # a deadlock, because it locks the rows in another order than Orbit does
                return 0
            time.sleep(dice.uniform(1, 7))
            database.rows("ROLLBACK")
        return 1

    def series(self) -> dict[str, dict[str, Act]]:
        is_long = self.has_keys and self.cases_min > 0  # The last two series would prolong the short run.
        return {
            "database": {
                **self.losses_of_commits(),
                **self.server.faults(),
                "database without room for new rows": self.fill_database,
                "connections to the database cut": self.cut_connections,
                "connections to the database refused": self.refuse_connections,
                "locks held for seconds": self.hold_locks,
            },
            PROCESSES: {
                "node killed": self.kill_node,
                "node ended in order": self.end_node,
                "node frozen": self.freeze_node,
                "node out of file descriptors": self.exhaust_descriptors,
                "node's log disk full": self.fill_log_disk,
                **({"node's clock stepped": self.step_clock} if self.clocks else {}),
                "worker killed": partial(self.kill_party, "worker"),
                "worker frozen": partial(self.freeze_party, "worker"),
                "client killed": partial(self.kill_party, "client"),
                "client frozen": partial(self.freeze_party, "client"),
                **({"Django worker killed": partial(self.shop.kill, WORKER)} if self.shop else {}),
            },
            "project": self.shop.faults() if self.shop else {},
            "teller": self.teller.faults() if self.teller else {},
            "depot": self.depot.faults() if self.depot else {},
            "courier": self.courier.faults() if self.courier else {},
            "shared jobs": self.takeovers.faults() if self.takeovers else {},
            "snapshots": self.snapshots.faults(),
            "limits": self.limit_changes.faults() if is_long else {},
        }

    # -- threads

    def operate(self, number: int) -> None:
        """Follows the feed of a tenant, and settles by the books what only a person can know."""
        tenant = self.tenants[number]
        api, history = self.api(tenant), History(self.folder / f"operator-{number}.history")
        cursor, unknown, idle, looked_at = "", set[str](), False, 0.0
        while not (self.finished.is_set() and idle):
            try:
                answer = api.get(f"/v1/events?limit=200&wait_ms=300{cursor and '&after=' + cursor}")
                if answer.status == 503:
                    continue
                page = answer.expect(200).data
                events = [(event["task_id"], event["type"], event["revision"]) for event in page["items"]]
                ended = [event["task_id"] for event in page["items"] if event["state"] in ENDS]
                history.write("read", namespace_id=tenant.namespace_id, events=events, ended=ended)
                # Before any other request can fail: the feed shows an event once, and its task holds a resource key.
                unknown |= {event["task_id"] for event in page["items"] if event["type"] == "UNKNOWN"}
                cursor, idle = page["next_cursor"], not page["items"]
                if events:
                    self.newest[number] = events[-1][0]
                if foreign := self.newest.get((number + 1) % len(self.tenants)):
                    history.write("foreign", task_id=foreign, status=api.get(f"/v1/tasks/{foreign}").status)
                if time.monotonic() > looked_at + DECISION_SECONDS:
                    unknown -= {task_id for task_id in unknown if self._settled(api, task_id)}
                    looked_at = time.monotonic()
            except httpx2.HTTPError:
                time.sleep(0.1)

    def _settled(self, api: AnyNode, task_id: str) -> bool:
        """Whether the task needs nobody any more. A decision whose answer was lost is looked at again."""
        answer = api.get(f"/v1/tasks/{task_id}")
        if answer.status == 503:
            return False
        task = answer.expect(200).data["task"]
        if task["state"] != "UNKNOWN":
            return True
        decide = self.depot.decide if self.depot and task["handler_version"] == "celery" else self._decide_by_books
        if decision := {"decision": "FAILED"} if task["handler"].startswith(MODULE) else decide(task):
            api.post(f"/v1/tasks/{task_id}:reconcile", {"revision": task["revision"], "reason": "checked", **decision})
        return False

    def _decide_by_books(self, task: dict[str, Any]) -> dict[str, Any] | None:
        happened = self.books.happened(task["task_id"], task["attempts"])
        if step := (task.get("error") or {}).get("details", {}).get("step"):
            return {"decision": "CONTINUE", "step": {"name": step}} if happened else {"decision": "RETRY"}
        return {"decision": "SUCCEEDED" if happened else "RETRY"}

    def look(self) -> None:
        """Between the faults: the rows must fit each other at every moment. In a process of its own, since the ways to
        the database pass through this one."""
        looks, pause = 0, LOOK_SECONDS
        with ProcessPoolExecutor(1, get_context("forkserver")) as pool:
            while not self.stopped.wait(pause):
                begin = time.monotonic()
                faults = pool.submit(_look, self.server.url, audit_rows).result()
                self.result.broken += [f"at work: {fault}" for fault in faults or ()]
                looks += faults is not None
                pause = max(LOOK_SECONDS, 20 * (time.monotonic() - begin))
        self.result.lines.append(f"audits while everything was at work: {looks}")
        if self.cases_min and not looks:
            self.result.too_rare.append("no audit while everything was at work")

    def look_at_keys(self) -> None:
        """These checks read only a few rows, so they can run much more often than the others."""
        looks = 0
        while not self.stopped.wait(LOOK_SECONDS):
            faults = _look(self.server.url, audit_key_rows)
            self.result.broken += [f"at work: {fault}" for fault in faults or ()]
            looks += faults is not None
        self.result.lines.append(f"audits of fairness keys while everything was at work: {looks}")
        if looks < self.cases_min:
            self.result.too_rare.append(f"only {looks} audits of fairness keys while everything was at work")

    def missing(self, kinds: Sequence[str]) -> list[str] | None:
        if not (tasks := self.tasks):
            return None
        try:
            with self.database() as database:
                accepted = database.value(ACCEPTED)
                lost = database.value("SELECT COUNT(*) FROM orbit_attempt WHERE state = 'LOST'")
                keyed, replaced = database.rows("SELECT COUNT(fairness_key), COUNT(superseded_by) FROM orbit_task")[0]
                self.handed_over = self.handed_over or starts_with_a_finish(database)
        except Exception as error:  # the database is away: ask again later
            return [f"nobody could count: {error}"]
        counts = {
            "tasks": (accepted, tasks),
            "faults": (sum(list(self.result.hits.values())), tasks // 50),
            "kinds of faults": (len(self.result.hits), KINDS_MIN),
            "commits of unknown outcome": (self.result.unknown_commits, tasks // 100),
            "leases that ran out": (lost, tasks // 100),
            "tasks started by a finish": (self.handed_over, 1),
        }
        if self.shop:
            counts["tasks with a fairness key"] = keyed, tasks // 5
            counts["replaced tasks"] = replaced, tasks // 100
        of_project = [*KILLS, *(self.shop.faults() if self.shop else ())]  # the smallest run has each of these once
        counts |= {
            f"x {kind}": (self.result.hits[kind], max(self.cases_min, int(kind in of_project))) for kind in kinds
        }
        rare = [f"only {count:,} {what}, not {wanted:,}" for what, (count, wanted) in counts.items() if count < wanted]
        rare += self.takeovers.too_rare(self.cases_min) if self.takeovers else []
        return rare or (self._missing_in_celery(self.depot) if self.depot else [])

    def _missing_in_celery(self, depot: Depot) -> list[str]:
        """Its rate does not depend on that of the other tasks, so the run waits for it."""
        try:
            evidence = depot.evidence()
        except Exception as error:  # The database is away.
            return [f"nobody could count: {error}"]
        return celery_too_rare(audit_celery(evidence).counts, tasks=self.tasks, at_least=self.cases_min)

    def has_met_rare_cases(self) -> bool:
        if not self.courier:
            return True
        paths = [self.folder / f"{name}.history" for name in self.courier.processes]
        try:
            counts = self._audit_sequences(self.courier, History.read(paths)).counts
        except outage_errors():
            return False
        return not too_rare(counts, SEQUENCES_MIN, tasks=self.tasks, at_least=self.cases_min)

    # -- the end

    def rest(self) -> None:
        (self.folder / "stop").touch()
        for name, (role, _) in self.parties.items():
            if role == "client":
                self.await_exit(name, self.patience)
        for project in self.projects:
            self._empty_outbox(project)
        with self.database() as database:
            # Up to a fixed time, because a saturated machine may fire fewer than one task per second.
            now = int(time.time() * 1_000_000)
            behind = f"SELECT SUM(GREATEST(0, CEIL(({now} - next_fire_at) / {self.plan_ms}000.0))) FROM orbit_plan"
            self._await_none("firings to catch up", database, behind)
            for tenant in self.tenants:
                api = self.api(tenant)
                for plan in api.get("/v1/plans").expect(200).data["items"]:
                    api.post(f"/v1/plans/{plan['plan_id']}:pause", {}).expect(200)
            self._await_none("unfinished tasks", database, UNFINISHED)
            if depot := self.depot:  # Its synchronizer may still have to pass on a decision, and so continue a canvas.
                self._await_zero("findings about Celery", lambda: len(audit_celery(depot.evidence()).faults), pause=1)
                depot.await_copies()
            if courier := self.courier:  # Its follower may not have seen the last failures yet.
                self._await_zero("findings about on_failure", lambda: len(courier.audit().faults), pause=1)
                self._empty_outbox(courier)  # A second call for a failure could still be there.
                self._await_none("rows of sequences", database, SEQUENCE_ROWS)
            self._await_none("rows of idle keys", database, IDLE_KEYS)

    def _await_none(self, what: str, database: Database, count: str) -> None:
        self._await_zero(what, partial(database.value, count), pause=max(0.3, self.tasks / 50_000))  # It may scan.

    def _await_zero(self, what: str, count: Callable[[], int], *, pause: float) -> None:
        """Waits until `count` returns 0, for as long as its result keeps falling."""
        least, fell_at = count(), time.monotonic()
        at_first, begin = least, fell_at
        while least:
            time.sleep(pause)
            if (left := count()) < least:
                least, fell_at = left, time.monotonic()
            elif time.monotonic() > fell_at + self.patience:  # the auditor says what is left
                self.result.broken.append(f"no rest: {left:,} {what}, and no progress for {self.patience:.0f} s")
                return
        if at_first:
            self.result.lines.append(f"waited {time.monotonic() - begin:.0f} s for {at_first:,} {what}")

    def _empty_outbox(self, project: Project) -> None:
        self.processes |= project.processes  # no fault replaces them any more
        for name in project.names(WEB):
            self.await_exit(name, self.patience)
        with project.database() as database:
            pending = "SELECT COUNT(*) FROM orbit_outbox_outboxentry WHERE state = 'PENDING'"
            self._await_none("entries in the outbox", database, pending)

    def close(self) -> None:
        for project in self.projects:
            self.processes |= project.processes
            self.result.broken += project.exits
        names = [name for project in self.projects for name in project.processes]
        names += [name for name, (role, _) in self.parties.items() if role == "worker"]
        for name in names:
            self.processes[name].send_signal(signal.SIGTERM)
        for name in names:
            self.await_exit(name, self.patience)
        tenants = [*self.tenants, *(project.tenant for project in self.projects)]
        self.stop_nodes({SECRET, *(tenant.token for tenant in tenants)})
        for project in self.projects:
            project.close()

    def judge(self) -> None:
        history = History.read(self.folder.glob("*.history"))
        with self.database() as database:
            elsewhere = audited_task_ids(database) | celery_task_ids(database) | courier_task_ids(database)
            books = Books(self.folder, elsewhere=elsewhere)
            self.result.broken += audit(database, history, books=books)
            self.result.broken += leases_were_kept(database, lease_ms=int(SETTINGS["ORBIT_LEASE_MS"]))
            slots = {name: orders.concurrency for name, (_, orders) in self.parties.items()}
            slots = defaultdict(lambda: TELLER_SLOTS, slots)  # A Django worker chooses its own name.
            self.result.broken += slots_were_free(database, slots)
            handed_over, undone = starts_with_a_finish(database), undone_unsafe_starts(database)
            accepted = database.value(ACCEPTED)
            repeated = database.value("SELECT COUNT(*) FROM orbit_attempt WHERE number > 1")
            states = dict(database.rows("SELECT state, COUNT(*) FROM orbit_task GROUP BY state"))
            attempts = dict(database.rows("SELECT state, COUNT(*) FROM orbit_attempt GROUP BY state"))
            decided = Counter(map(decided_by, database.column(DECISIONS)))
            sessions = database.value(
                "SELECT COUNT(*) FROM orbit_worker_session WHERE connection_id IS NOT NULL"
                f" AND seen_at < {int(time.time() - GIVEN_UP_SECONDS) * 1_000_000}"
            )
        if sessions:
            self.result.broken.append(f"{sessions} worker sessions are still connected, to nobody")
        if not handed_over:
            self.result.too_rare.append("no task was started by a finish, so that path was not tested")
        events = Counter(entry["event"] for entry in history)
        self.result.hits["client hung up"] = events["hung up"]
        self.result.lines += [
            f"tasks accepted from clients and from the outbox: {accepted:,}",
            f"tasks: {sum(states.values()):,} ({listed(states)})",
            f"attempts: {sum(attempts.values()):,} ({listed(attempts)})",
            f"decisions on UNKNOWN tasks: {decided.total():,} ({listed(decided)})",
            f"attempts after a task's first: {repeated:,}",
            f"acceptances told: {events['accepted']:,}; refusals: {events['rejected']:,}",
            f"tasks not safe to repeat that were started by a finish: {handed_over:,}",
            f"starts of such tasks that were undone: {undone:,}",
            f"commits of unknown outcome: {self.result.unknown_commits:,}",
            f"leases that ran out: {attempts.get('LOST', 0):,}",
            f"faults: {self.result.hits.total():,}, of {len(+self.result.hits)} kinds",
        ]
        if self.bulk:
            keys = {entry["key"] for entry in history if entry["event"] == "accepted"}
            self.result.lines.append(f"accepted from bulk clients: {sum(key.startswith('bulk') for key in keys):,}")
        self._judge_encryption()
        self._judge_counts()
        if self.shop:
            self._judge_keys_and_outbox(self.shop, history)
        if self.teller:
            self._judge_outcomes(self.teller, history)
        if self.depot:
            self._judge_celery(self.depot)
        if self.courier:
            self._judge_failures_and_snoozes(self.courier, history)
            self._judge_sequences(self.courier, history)
        if self.takeovers:
            self.result.lines += self.takeovers.summary()
            self.result.too_rare += self.takeovers.too_rare(self.cases_min)
        self.result.lines.append(self.snapshots.summary())
        self._list_faults(history)

    def _judge_encryption(self) -> None:
        for proxy in self.server.proxies:
            if proxy.logins[CLEAR_TEXT] or not proxy.logins.total():
                self.result.broken.append(f"connections to the database were not encrypted: {listed(proxy.logins)}")
        logins = sum((proxy.logins for proxy in self.server.proxies), Counter[str]())
        self.result.lines.append(f"connections to the database: {listed(logins)}")

    def _judge_counts(self) -> None:
        minimums = dict(PARTS_MIN) if len(self.checkouts) == 1 else {}
        if self.limit_changes.has_begun:
            minimums |= LIMITS_MIN
        for case, minimum in minimums.items():
            count, wanted = self.samples.cases[case], minimum * self.cases_min
            self.result.lines.append(f"{case}: {count:,}")
            if count < wanted:
                self.result.too_rare.append(f"only {count:,} {case}, not {wanted:,}")

    def _judge_keys_and_outbox(self, shop: Shop, history: list[dict[str, Any]]) -> None:
        counts = Counter(dict.fromkeys(CASES_MIN, 0))
        with self.database() as database, shop.database() as project:
            for report in (
                audit_keys(database, history),
                audit_bursts(database, history),
                audit_retry_requests(database),
                audit_unique(unique_tasks(database), history),
                audit_outbox(database, project, history),
            ):
                self.result.broken += report.faults
                counts.update(report.counts)
        self.result.lines += [f"{case}: {count:,}" for case, count in counts.items()]
        self.result.too_rare += too_rare(counts, CASES_MIN, tasks=self.tasks, at_least=self.cases_min)

    def _judge_outcomes(self, teller: Teller, history: list[dict[str, Any]]) -> None:
        transfers = max(entry["transfers"] for entry in history if entry["event"] == "enqueued")
        with self.database() as database, teller.database() as project:
            report = audit_outcomes(read_evidence(database, project, history), transfers, LOSSES_MAX)
        self.result.lines += [f"{case}: {count:,}" for case, count in sorted(report.counts.items())]
        self.result.broken += report.faults
        self.result.too_rare += too_rare(report.counts, OUTCOMES_MIN, tasks=self.tasks, at_least=self.cases_min)

    def _judge_celery(self, depot: Depot) -> None:
        report = audit_celery(depot.evidence())
        self.result.lines += [f"{case}: {count:,}" for case, count in sorted(report.counts.items())]
        self.result.broken += report.faults
        self.result.too_rare += celery_too_rare(report.counts, tasks=self.tasks, at_least=self.cases_min)

    def _judge_failures_and_snoozes(self, courier: Courier, history: list[dict[str, Any]]) -> None:
        with self.database() as database:
            failures, snoozes = courier.audit(), audit_snoozes(read_attempts(database, history, courier.seen_at))
        counts = failures.counts + snoozes.counts
        self.result.lines += [f"{case}: {count:,}" for case, count in sorted(counts.items())]
        self.result.broken += failures.faults + snoozes.faults
        self.result.too_rare += too_rare(counts, COURIER_MIN, tasks=self.tasks, at_least=self.cases_min)

    def _audit_sequences(self, courier: Courier, history: list[dict[str, Any]]) -> Report:
        with self.database() as database, courier.database() as project:
            report = audit_sequences(read_calls(history), read_tasks(database, history))
            report.counts.update(count_refusals(project, history) + Counter({LOOKS: courier.operator.looks}))
        return report

    def _judge_sequences(self, courier: Courier, history: list[dict[str, Any]]) -> None:
        report = self._audit_sequences(courier, history)
        counts = report.counts
        self.result.lines += [f"{case}: {count:,}" for case, count in sorted(counts.items())]
        self.result.broken += report.faults
        self.result.too_rare += too_rare(counts, SEQUENCES_MIN, tasks=self.tasks, at_least=self.cases_min)

    def _list_faults(self, history: list[dict[str, Any]]) -> None:
        accepted_at = sorted(entry["at"] for entry in history if entry["event"] == "accepted")
        slowest: dict[str, float] = defaultdict(float)
        for kind, at in self.result.repaired:
            following = bisect_right(accepted_at, at)
            if following < len(accepted_at):
                slowest[kind] = max(slowest[kind], accepted_at[following] - at)
        for kind, count in sorted(self.result.hits.items()):
            after = f"; the next task was accepted at most {slowest[kind]:.1f} s later" if kind in slowest else ""
            self.result.lines.append(f"{count:5} x {kind}{after}")


def _look(url: str, check: Callable[[Database], list[str]]) -> list[str] | None:
    """What does not fit at this moment; None if the database did not say."""
    try:
        with Database(url) as database, database.snapshot():
            return check(database)
    except outage_errors():
        return None


def main() -> int:
    parser = argument_parser(__doc__, minutes=10, pause=PAUSE_SECONDS, patience=PATIENCE_SECONDS)
    parser.add_argument("--database", choices=DATABASES, default="mariadb", help="the last three are PostgreSQL")
    parser.add_argument("--tasks", type=int, default=0, help="stop after this many accepted tasks, or fail")
    parser.add_argument("--bulk", type=float, default=0, help="tasks per second to add in batches; they end at once")
    parser.add_argument("--transfers", type=int, default=5, help="atomic tasks per second; 0 also omits reconcile")
    parser.add_argument("--light", action="store_true", help="submit fewer tasks, for a machine with other work")
    parser.add_argument("--beside", type=Path, help="a checkout of another version, for a rolling upgrade and back")
    parser.add_argument("--clock-steps", action="store_true", help="also step the clocks of nodes; needs libfaketime")
    parser.add_argument("--inputs", type=float, default=0, help="then run this fraction of the generated inputs")
    options = parser.parse_args()
    names = "seed", "tasks", "patience", "beside", "clock_steps", "bulk", "transfers", "light"
    own = {name: getattr(options, name) for name in names}
    hits_min = options.tasks // 10_000 if options.tasks else max(1, int(options.minutes / 3))
    if run_and_report(
        options, partial(Torture, **own, cases_min=hits_min), hits_min=hits_min, database=options.database
    ):
        return 1
    inputs = [
        sys.executable,
        "-m",
        "tests.system.faults.inputs",
        "--share",
        str(options.inputs),
        "--seed",
        str(options.seed),
    ]
    return subprocess.call(inputs) if options.inputs else 0


if __name__ == "__main__":
    sys.exit(main())
