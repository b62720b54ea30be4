"""Submits operations to an upstream that acts late, hangs up, fails after it acted, or answers nonsense; audits them.

`python -m tests.system.faults.operations --intents 20000 --seed 1` starts a private MariaDB, two nodes, people who
click twice, and storage nodes that vanish, some of them for ever. Meanwhile nodes are killed and frozen, and answers of
COMMIT are lost. An operator settles what nobody knows by the upstream's word. At the end the upstream's journal, what
storage nodes were told, and the rows are joined. Exits 1 on a broken promise:

- each generation is submitted at most once, and is metered exactly if the upstream acted on it;
- what ended stays so, whatever is reported about it;
- no report is acknowledged before its commit.
"""

import contextlib
import json
import random
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx2

from tests.lifecycle_app.processes import Outside, UpstreamProcess
from tests.support.api import Answer
from tests.support.server import bootstrap, free_port
from tests.support.waiting import eventually
from tests.system.faults.acts import Act, freeze
from tests.system.faults.auditor import Database, History
from tests.system.faults.killable import AnyNode
from tests.system.faults.site_parties import ANSWER_SECONDS, Orders
from tests.system.faults.stage import (
    PROCESSES,
    Result,
    Stage,
    argument_parser,
    listed,
    run_and_report,
)

NODES = 2
OPERATORS = 4
UPSTREAM_TIMEOUT_MS = 1_000
LATE = f"slow:{UPSTREAM_TIMEOUT_MS + 500}", f"slow_before_effect:{UPSTREAM_TIMEOUT_MS + 500}"
WORDS = {  # of the upstream, and how often it says them
    "prepare": {"ok": 20, "size:3": 4, "refuse": 1, "error": 1, "drop": 1, "garbage": 1, "bad_size": 1},
    "submit": {
        "accept": 16,
        **dict.fromkeys(("accept_200", "refuse", "error", "error_after_effect", "drop_before_effect"), 1),
        **dict.fromkeys(("drop_after_effect", "garbage", "not_http", "not_json", "array", "accepted_202"), 1),
        **dict.fromkeys(("redirect", "cut", *LATE), 1),
    },
    "lookup": {"truth": 8, "error": 1, "drop": 1},
}
SETTLED_US = 2_000_000  # then no call of it is on its way any more
GIVEN_UP_SECONDS = 33.0, 40.0  # a node that is silent for so long has lost its operations to others
OPEN = "('RESERVED', 'SUBMITTING', 'UNKNOWN', 'DELETE_PENDING')"

_TIDIED_UP = "i.gid % 5 = 0"  # galleries that somebody deletes once they are complete
# What waits for a person, or for somebody who tidies up.
_TO_DO = f"""
    SELECT i.gid, i.operation_id, i.state, t.status, n.name FROM orbit_operation_intent i
    JOIN orbit_lifecycle_task t ON t.task_id = i.task_id
    LEFT JOIN orbit_storage_node n ON n.storage_node_id = t.storage_node_id
    WHERE (i.state = 'UNKNOWN' AND i.updated_at < {{now_us}} - {SETTLED_US})
    OR i.state = 'DELETE_PENDING' OR (i.state = 'SUBMITTED' AND (t.status <> 'COMPLETE' OR {_TIDIED_UP}))
"""  # noqa: S608
_UNFINISHED = f"""
    SELECT i.gid, i.state, t.status FROM orbit_operation_intent i
    LEFT JOIN orbit_lifecycle_task t ON t.task_id = i.task_id
    WHERE i.state IN {OPEN} OR (i.state = 'SUBMITTED' AND (t.status <> 'COMPLETE' OR {_TIDIED_UP}))
"""  # noqa: S608


class Site(Stage):
    """Everything that is at work, and what can be done to it."""

    statements = b"", b"orbit_operation_intent", b"orbit_usage_entry", b"orbit_report_receipt"

    def __init__(self, database_url: str, *, seed: int, intents: int, hits_min: int = 1, patience: float = 240) -> None:
        """The run ends once `intents` were submitted and every kind of fault has hit `hits_min` times."""
        self.upstream = UpstreamProcess(self.folder / "upstream.jsonl")
        dice = random.Random(seed)
        for step, words in WORDS.items():
            self.upstream.script(step, "*", *dice.choices(list(words), list(words.values()), k=3 * intents))
        ports = [free_port() for _ in range(NODES)]
        asks = {"ORBIT_UPSTREAM_URL": self.upstream.url, "ORBIT_UPSTREAM_TIMEOUT_MS": str(UPSTREAM_TIMEOUT_MS)}
        settings = [{**asks, "ORBIT_NODE_ADDR": f"127.0.0.1:{port}"} for port in ports]
        super().__init__(database_url, seed=seed, patience=patience, settings=settings)
        self.intents, self.hits_min = intents, hits_min
        self.tenant = bootstrap(database_url, application="site", namespace="galleries")
        self.orders = Orders(seed, self.urls, ports, database_url, self.tenant.token, str(self.folder))
        self.ended: set[str] = set()  # generations
        self.history = self.orders.history("operator")

    def start(self) -> list[Callable[[], None]]:
        self.processes |= {role: self.orders.start(role) for role in ("storage", "requesters")}
        return [self.operate]

    def series(self) -> dict[str, dict[str, Act]]:
        return {
            PROCESSES: {
                "node killed": self.kill_node,
                "node frozen": self.freeze_node,
                "node frozen until the other took over": self.freeze_for_long,
                "storage nodes frozen": self.freeze_storage,
            },
            "database": {**self.losses_of_commits(), "connections to the database cut": self.cut_connections},
        }

    def freeze_storage(self, dice: random.Random) -> None:
        freeze(self.processes["storage"].pid, dice, (0.5, 6))

    def freeze_for_long(self, dice: random.Random) -> None:
        freeze(self.any_pid(dice), dice, GIVEN_UP_SECONDS)

    # -- the operator

    def operate(self) -> None:
        """Looks at the rows from outside, and settles what waits for a person."""
        with self.database() as database, ThreadPoolExecutor(OPERATORS) as pool:
            apis = [AnyNode(self.urls, self.tenant.token, timeout=ANSWER_SECONDS) for _ in range(OPERATORS)]
            while not self.finished.is_set():
                self.look(database)
                lost = {path.stem for path in self.folder.glob("*.lost")}
                rows = database.rows(_TO_DO.format(now_us=time.time_ns() // 1000))
                parts = [rows[first::OPERATORS] for first in range(OPERATORS)]
                list(pool.map(self.settle, apis, parts, [lost] * OPERATORS))
                self.finished.wait(0.3)

    def look(self, database: Database) -> None:
        """What has ended must not be there again, at any moment."""
        states = database.rows("SELECT operation_id, state FROM orbit_operation_intent")
        revived = {known for known, state in states if state != "DELETED"} & self.ended
        self.result.broken += [f"generation {known} had ended, and is there again" for known in sorted(revived)]
        self.ended -= revived  # said once
        self.ended |= {known for known, state in states if state == "DELETED"}

    def settle(self, api: AnyNode, rows: list[tuple[Any, ...]], lost: set[str]) -> None:
        for gid, operation_id, state, status, storage_node in rows:
            if self.finished.is_set():
                return
            seen = {"operation_id": operation_id, "state": state, "reason": "looked at it"}
            with contextlib.suppress(httpx2.HTTPError):
                if state == "UNKNOWN":
                    self.find_out(api, gid, seen)
                elif storage_node in lost:
                    self.decide(api, gid, seen, "REASSIGN" if state == "SUBMITTED" else "DELETED")
                elif status in ("COMPLETE", "DELETE_FAILED"):
                    self.note(gid, "DELETE", api.call("DELETE", f"/v1/operations/{gid}"))

    def find_out(self, api: AnyNode, gid: int, seen: dict[str, str]) -> None:
        answer = self.decide(api, gid, seen, "LOOKUP")
        if answer.status == 200:
            is_there = answer.data["lookup"].get("operation_id") == seen["operation_id"]
            answer = self.decide(api, gid, seen, "SUBMITTED" if is_there else "NOT_SUBMITTED")
            if answer.status == 200 and not is_there:
                self.ended.add(seen["operation_id"])

    def decide(self, api: AnyNode, gid: int, seen: dict[str, str], decision: str) -> Answer:
        answer = api.post(f"/v1/operations/{gid}:reconcile", {**seen, "decision": decision})
        self.note(gid, decision, answer)
        return answer

    def note(self, gid: int, verb: str, answer: Answer) -> None:
        self.history.write("decided", gid=gid, verb=verb, status=answer.status)

    # -- the end

    def missing(self, kinds: Sequence[str]) -> list[str]:
        with self.database() as database:
            count = database.value(
                "SELECT COUNT(DISTINCT object_id) FROM orbit_audit_entry WHERE action = 'operation.submit'"
            )
        few = [f"only {count:,} intents were submitted"] if count < self.intents else []
        return few + [f"only {hits} x {kind}" for kind in kinds if (hits := self.result.hits[kind]) < self.hits_min]

    def rest(self) -> None:
        self.orders.stop("requesters")
        self.await_exit("requesters", self.patience)
        with self.database() as database:
            try:
                eventually(lambda: not database.rows(_UNFINISHED), self.patience)
            except AssertionError:
                left = Counter(row[1:] for row in database.rows(_UNFINISHED))
                self.result.broken.append(f"no rest; left are {dict(left)}")

    def close(self) -> None:
        for role in self.processes:
            self.orders.stop(role)
        for role in self.processes:
            self.await_exit(role, 60)
        self.stop_nodes([self.tenant.token])

    def judge(self) -> None:
        with self.database() as database:
            self.look(database)
            told = History.read(self.folder.glob("*.history"))
            journal = self.upstream.control()
            self.result.broken += audit(database, told, journal)
            self.result.lines += _summary(database, told, journal)
        try:
            Outside(self.database_url).assert_sound(self.upstream)
        except AssertionError as error:
            self.result.broken.append(str(error)[:300])
        self.result.lines += [f"{count:5} x {kind}" for kind, count in sorted(self.result.hits.items())]

    def run(self, **options: Any) -> Result:
        try:
            return super().run(**options)
        finally:
            self.upstream.stop()


def audit(database: Database, history: list[dict[str, Any]], upstream: dict[str, Any]) -> list[str]:
    """Every broken promise, one sentence each; at rest."""
    return [
        *_submitted_once(database, upstream),
        *_nothing_was_revived(database, history),
        *_acknowledged_after_commit(database, history),
        *_answers_were_true(database, history),
    ]


def _submitted_once(database: Database, upstream: dict[str, Any]) -> list[str]:
    """The journal is written before anything is done, so it counts every call, whatever came of it."""
    submits = Counter(entry["operation_id"] for entry in upstream["journal"] if entry["step"] == "submit")
    effects = {known for done in upstream["submissions"].values() for known in done}
    metered = Counter(database.column("SELECT operation_id FROM orbit_usage_entry"))
    return [
        *(f"generation {known} was submitted {times} times" for known, times in submits.items() if times > 1),
        *(f"generation {known} was metered {times} times" for known, times in metered.items() if times > 1),
        *(f"generation {known} had its effect and was forgotten" for known in effects - set(metered)),
        *(f"generation {known} is metered and had no effect" for known in set(metered) - effects),
    ]


def _nothing_was_revived(database: Database, history: list[dict[str, Any]]) -> list[str]:
    """A generation enters each state at most once, and none after it was forgotten."""
    entered: dict[str, Counter[str | None]] = defaultdict(Counter)
    for (text,) in database.rows("SELECT data FROM orbit_audit_entry WHERE object_type = 'operation'"):
        data = json.loads(text or "{}")
        if "after" in data:
            entered[data["operation_id"]][data["after"]] += 1
    faults = [
        f"generation {known} entered {state or 'oblivion'} {times} times"
        for known, states in entered.items()
        for state, times in states.items()
        if times > 1
    ]
    faults += [
        f"generation {known} was forgotten, and was {sorted(certain)}"
        for known, states in entered.items()
        if None in states and (certain := {"SUBMITTED", "DELETE_PENDING", "DELETED"} & set(states))
    ]
    ghosts = {entry["report_id"] for entry in history if entry["event"] == "ghosts"}
    return faults + [
        f"report {entry['report_id']} about what is gone was {entry['result']}"
        for entry in history
        if entry["event"] == "acknowledged" and entry["report_id"] in ghosts and entry["result"] == "APPLIED"
    ]


def _acknowledged_after_commit(database: Database, history: list[dict[str, Any]]) -> list[str]:
    receipts = set(database.column("SELECT report_id FROM orbit_report_receipt"))
    return [
        f"report {entry['report_id']} was acknowledged before its commit"
        for entry in history
        if entry["event"] == "acknowledged" and not (entry["committed"] and entry["report_id"] in receipts)
    ]


def _answers_were_true(database: Database, history: list[dict[str, Any]]) -> list[str]:
    """Who was told SUBMITTED has it metered; nobody heard of a fault of Orbit's."""
    metered = set(database.column("SELECT operation_id FROM orbit_usage_entry"))
    faults = []
    for entry in history:
        if entry["event"] == "told" and entry["status"] == 201 and entry["operation_id"] not in metered:
            faults.append(f"gid {entry['gid']} was told as submitted, and is not metered")
        if entry["event"] in ("told", "decided") and entry["status"] not in (200, 201, 202, 404, 409, 502, 503):
            faults.append(f"gid {entry['gid']}: {entry.get('verb', 'a request')} was answered with {entry['status']}")
    return faults


def _summary(database: Database, history: list[dict[str, Any]], upstream: dict[str, Any]) -> list[str]:
    submits = Counter(entry["word"].partition(":")[0] for entry in upstream["journal"] if entry["step"] == "submit")
    states = dict(database.rows("SELECT state, COUNT(*) FROM orbit_operation_intent GROUP BY state"))
    after = dict(database.rows(
        "SELECT action, COUNT(*) FROM orbit_audit_entry WHERE object_type = 'operation' GROUP BY action"
    ))  # fmt: skip
    answers = Counter(str(entry["status"]) for entry in history if entry["event"] == "told")
    decisions = Counter(e["verb"] for e in history if e["event"] == "decided" and e["status"] in (200, 202))
    reports = Counter(entry["result"] for entry in history if entry["event"] == "acknowledged")
    events = Counter(entry["event"] for entry in history)
    return [
        f"intents: {sum(states.values()):,} ({listed(states)}); their history: {listed(after)}",
        f"calls of submit: {submits.total():,} ({listed(submits)})",
        f"answers to requesters: {listed(answers)}; decisions: {listed(decisions)}",
        f"reports acknowledged: {reports.total():,} ({listed(reports)}); {events['ghosts']:,} were about what is gone",
        f"storage nodes vanished {events['vanished']:,} times and came back, {events['lost']:,} did not",
    ]


def main() -> int:
    parser = argument_parser(__doc__, minutes=60, pause=10, patience=1800)
    parser.add_argument("--intents", type=int, default=20_000)
    parser.add_argument("--hits", type=int, default=3, help="how often each kind of fault must hit")
    options = parser.parse_args()
    own = {"seed": options.seed, "intents": options.intents, "hits_min": options.hits, "patience": options.patience}
    return run_and_report(options, lambda server: Site(server.url, **own), hits_min=0)


if __name__ == "__main__":
    sys.exit(main())
