"""The base of the long fault runs: nodes that are killed, stopped and frozen, and database links that lose answers.

A run subclasses `Stage` and adds its load, its further faults and its audit. `Stage.run` takes it from start to end.
"""

import abc
import argparse
import contextlib
import itertools
import os
import platform
import random
import re
import resource
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import httpx2

from tests.support import engine
from tests.support.certificates import CertificateAuthority
from tests.support.database_proxy import DatabaseProxy, How, Loss, When
from tests.support.metrics_token import SCRAPER
from tests.support.proxies import proxy_to
from tests.support.python import PythonProcess
from tests.support.server import READY_SECONDS_MAX, ROOT, ServerProcess, manage
from tests.support.waiting import eventually
from tests.system.faults.acts import Act, freeze
from tests.system.faults.auditor import Database
from tests.system.faults.database_servers import DatabaseServer, mariadb_server
from tests.system.faults.postgres_servers import PooledServer, PostgresServer, ReplicatedServer

FULL_SECONDS = 1.0, 6.0
PAUSE_SECONDS = 2.0  # at most, between two faults of a series
PROGRESS_SECONDS = 60.0
OVERTIME_POLL_SECONDS = 10
PROCESSES = "processes"  # the series whose faults take long to come back from
LOST = "answer of COMMIT lost"
DATABASES: dict[str, Callable[[], contextlib.AbstractContextManager[DatabaseServer]]] = {
    "mariadb": mariadb_server,
    "postgresql": PostgresServer.running,
    "pgbouncer": PooledServer.running,
    "standby": ReplicatedServer.running,
}

_EXCEPTION = re.compile(r"[\w.]+: ")
_AWAY = re.compile(r"OperationalError|InterfaceError|PoolTimeout|Unavailable|CommitOutcomeUnknown")  # the database was


@dataclass
class Result:
    """What was injected, what it did, every broken promise, and the cases that were too rare to prove anything."""

    broken: list[str] = field(default_factory=list)
    too_rare: list[str] = field(default_factory=list)
    hits: Counter[str] = field(default_factory=Counter)
    repaired: list[tuple[str, float]] = field(default_factory=list)  # kind of fault, when it was over
    lines: list[str] = field(default_factory=list)

    @property
    def unknown_commits(self) -> int:
        return sum(count for kind, count in list(self.hits.items()) if kind.startswith(LOST))

    @property
    def has_passed(self) -> bool:
        return not self.broken and not self.too_rare

    def summary(self) -> str:
        """The last lines of a run's output. Similar broken promises have one example."""
        kinds: dict[str, set[str]] = defaultdict(set)  # each audit at work finds the same again
        for fault in self.broken:
            kinds[re.sub(r"[0-9a-f]{8,}|[0-9]+", "", fault.removeprefix("at work: "))].add(fault)
        examples = [min(alike) + f" (and {len(alike) - 1} like it)" * (len(alike) > 1) for alike in kinds.values()]
        rare = [f"{len(self.too_rare)} cases met too seldom", *self.too_rare]
        broken = [f"{self.hits.total():,} faults; {sum(map(len, kinds.values()))} broken promises", *examples]
        return "\n".join("\n  ".join(section) for section in (rare, broken))


class Tls:
    """Makes proxies that accept only TLS. They decrypt it, because they must recognize a COMMIT to lose its answer."""

    def __init__(self, folder: Path, server: DatabaseServer) -> None:
        self._server = server
        self._issued = CertificateAuthority(folder).issue("127.0.0.1")
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._context.load_cert_chain(self._issued.certificate, self._issued.key)

    def proxy(self, database_url: str) -> DatabaseProxy:
        return self._server.proxy(database_url, self._context)

    def url(self, proxy: DatabaseProxy, database_url: str) -> str:
        """A client with this URL verifies the proxy's certificate."""
        option = "sslmode=verify-full&sslrootcert" if database_url.startswith("postgres") else "ssl_ca"
        return f"{proxy.instead_of(database_url)}?{option}={self._issued.authority}"


class Stage(abc.ABC):
    """One node for each of `settings`, each behind a proxy to the database.

    `patience`: seconds in which all work must end after the last fault. `checkouts`: a node that comes back runs the
    code of one of them. `tls`: the nodes encrypt their connections.
    """

    # A COMMIT is lost in a transaction that contains one of these; b"" is any.
    statements: Sequence[bytes] = (b"",)
    losses_in_a_row = 3, 8
    has_proxies = True  # They are slow, and only faults of connections need them.
    poll_seconds = 0.5  # between two questions whether the run has gone on for long enough

    def __init__(
        self,
        database_url: str,
        *,
        seed: int,
        patience: float,
        settings: Iterable[Mapping[str, str]],
        checkouts: Sequence[Path] = (ROOT,),
        tls: Tls | None = None,
    ) -> None:
        self.database_url, self.seed, self.patience, self.checkouts = database_url, seed, patience, checkouts
        self.result = Result()
        self.stopped = threading.Event()  # no more faults
        self.finished = threading.Event()  # no more work
        self.processes: dict[str, PythonProcess] = {}  # the load, by name
        self.proxies: list[DatabaseProxy] = []
        self.nodes: list[ServerProcess] = []
        for number, its in enumerate(settings):
            url = database_url
            if self.has_proxies:
                proxy = tls.proxy(database_url) if tls else proxy_to(database_url, remember=0)
                url = tls.url(proxy, database_url) if tls else proxy.instead_of(database_url)
                self.proxies.append(proxy)
            self.nodes.append(ServerProcess(url, ORBIT_NODE_ID=f"node-{number}", **its))
        self.urls = [node.url for node in self.nodes]

    @cached_property
    def folder(self) -> Path:
        """Where the histories and logs of the load are written."""
        return Path(tempfile.mkdtemp(dir=engine.directory()))

    def database(self) -> Database:
        return Database(self.database_url)

    @abc.abstractmethod
    def start(self) -> Sequence[Callable[[], None]]:
        """Starts the load on the running nodes; returns the operators and auditors to run in threads beside it."""

    @abc.abstractmethod
    def series(self) -> dict[str, dict[str, Act]]:
        """The faults by series. Series run side by side, so no fault of one may be in the way of another's."""

    @abc.abstractmethod
    def missing(self, kinds: Sequence[str]) -> list[str] | None:
        """What the run has too little of so far, given the kinds of faults in it; None if only time ends it."""

    def has_met_rare_cases(self) -> bool:
        """Whether the cases of the load that a run can wait for have occurred often enough."""
        return True

    @abc.abstractmethod
    def rest(self) -> None:
        """Stops the clients and waits until all accepted work has ended."""

    @abc.abstractmethod
    def close(self) -> None:
        """Stops the rest of the load, and the nodes."""

    @abc.abstractmethod
    def judge(self) -> None:
        """Audits the histories and the database."""

    def run(self, *, seconds: float, only: str = "", pause: float = PAUSE_SECONDS, hits_min: int = 0) -> Result:
        """Injects faults until nothing is `missing`, for `seconds` at most; then lets all work end, and audits it.

        `only`: an expression that selects faults by name. `pause`: seconds at most between two faults of processes.
        `hits_min`: how often each kind of fault must have hit in the end. For that and for rare cases, a run that only
        time ends can take half as long again.
        """
        series = {
            name: {kind: act for kind, act in faults.items() if re.search(only, kind)}
            for name, faults in self.series().items()
        }
        kinds, result = list(itertools.chain(*series.values())), self.result
        with contextlib.ExitStack() as stack:
            stack.callback(self.close)
            pool = stack.enter_context(ThreadPoolExecutor(32))
            stack.callback(self.finished.set)
            stack.callback(self.stopped.set)
            for node, checkout in zip(self.nodes, itertools.cycle(self.checkouts), strict=False):
                node.checkout = checkout
                node.start()
            observers = [pool.submit(observe) for observe in self.start()]
            injections = [
                pool.submit(self._inject, name, faults, pause if name == PROCESSES else PAUSE_SECONDS)
                for name, faults in series.items()
                if faults
            ]
            self._await_enough(seconds, kinds, hits_min)
            self.stopped.set()
            result.broken += [f"an injection failed: {error!r}" for one in injections if (error := one.exception())]
            begin = time.monotonic()
            self.rest()
            self.finished.set()
            result.lines.append(f"at rest {time.monotonic() - begin:.0f} s after the last fault")
            result.broken += [f"an observer failed: {error!r}" for one in observers if (error := one.exception())]
        self.judge()
        result.too_rare += [f"only {hits} x {kind}" for kind in kinds if (hits := result.hits[kind]) < hits_min]
        return result

    def _await_enough(self, seconds: float, kinds: Sequence[str], hits_min: int) -> None:
        end = time.monotonic() + seconds
        report_at = time.monotonic() + PROGRESS_SECONDS
        try:
            while (missing := self.missing(kinds)) != [] and (left := end - time.monotonic()) > 0:
                if missing and time.monotonic() > report_at:
                    print(f"{left / 60:.0f} minutes left: {'; '.join(missing[:4])}", file=sys.stderr, flush=True)
                    report_at += PROGRESS_SECONDS
                time.sleep(min(left, self.poll_seconds))
            if missing is None and hits_min:
                self._await_rare_cases(seconds / 2, kinds, hits_min)
        except KeyboardInterrupt:
            self.result.lines.append("ended early, by hand")
        else:
            self.result.too_rare += missing or []

    def _await_rare_cases(self, seconds: float, kinds: Sequence[str], hits_min: int) -> None:
        """How often the slowest faults and the rarest cases occur depends on chance and on the machine."""
        begin = time.monotonic()
        while time.monotonic() - begin < seconds:
            if all(self.result.hits[kind] >= hits_min for kind in kinds) and self.has_met_rare_cases():
                break
            time.sleep(OVERTIME_POLL_SECONDS)
        self.result.lines.append(f"continued for {time.monotonic() - begin:.0f} s to meet rare faults and cases")

    # -- faults

    def _inject(self, name: str, faults: Mapping[str, Act], pause: float) -> None:
        """Every fault of the series once, in an order of the seed; then again."""
        dice = random.Random(f"{self.seed} {name}")
        while not self.stopped.is_set():
            for kind in dice.sample(sorted(faults), len(faults)):
                self.stopped.wait(dice.uniform(0.2, pause))
                if self.stopped.is_set():
                    return
                count = faults[kind](dice)
                self.result.hits[kind] += 1 if count is None else count
                self.result.repaired.append((kind, time.time()))

    def kill_node(self, dice: random.Random) -> None:
        node = dice.choice(self.nodes)
        node.kill()
        time.sleep(dice.uniform(0, 2))
        self.bring_back(node, dice)

    def end_node(self, dice: random.Random) -> None:
        node = dice.choice(self.nodes)
        code = node.stop()
        if code != 0:
            self.result.broken.append(f"{node.url} ended with {code} when it was asked to end")
        self.bring_back(node, dice)

    def freeze_node(self, dice: random.Random) -> None:
        freeze(self.any_pid(dice), dice)

    def any_pid(self, dice: random.Random) -> int:
        process = dice.choice(self.nodes).process
        assert process is not None
        return process.pid

    def exhaust_descriptors(self, dice: random.Random) -> None:
        """The node can open nothing more for a while, neither a connection to the database nor one of a caller."""
        pid = self.any_pid(dice)
        opened = max(int(descriptor) for descriptor in os.listdir(f"/proc/{pid}/fd"))
        _limit(pid, resource.RLIMIT_NOFILE, opened + 1, dice)

    def fill_log_disk(self, dice: random.Random) -> None:
        """No file of the node's can grow, and it has one: its log."""
        _limit(self.any_pid(dice), resource.RLIMIT_FSIZE, 0, dice)

    def fill_database(self, dice: random.Random) -> int:
        """The database has no room for new rows, and goes on with those that it has."""
        before = sum(proxy.rows_refused for proxy in self.proxies)
        for proxy in self.proxies:
            proxy.is_full = True
        time.sleep(dice.uniform(*FULL_SECONDS))
        for proxy in self.proxies:
            proxy.is_full = False
        return min(1, sum(proxy.rows_refused for proxy in self.proxies) - before)

    def bring_back(self, node: ServerProcess, dice: random.Random) -> None:
        before, node.checkout = node.checkout, dice.choice(self.checkouts)
        if before != node.checkout:
            self.result.hits["node replaced by the other version"] += 1
        self.start_until_alive(node)

    def start_until_alive(self, node: ServerProcess) -> None:
        """As a supervisor does: started again until it lives."""
        deadline = time.monotonic() + 2 * READY_SECONDS_MAX
        while time.monotonic() < deadline:
            node.start(wait=False)
            eventually(node.is_ready_or_dead, READY_SECONDS_MAX)
            if node.process is not None and node.process.poll() is None:
                return
            time.sleep(1)
        raise AssertionError(f"{node.url} does not come back:\n{node.log_tail()}")

    def losses_of_commits(self) -> dict[str, Act]:
        return {
            f"{LOST} {when.value}, {kind}": partial(self.lose_commits, when, how)
            for when in When
            for how, kind in ((How.CLOSE, "closed"), (How.RESET, "reset"), (How.SILENCE, "in silence"))
        }

    def lose_commits(self, when: When, how: How, dice: random.Random) -> int:
        proxy = dice.choice(self.proxies)
        times = 1 if how is How.SILENCE else dice.randint(*self.losses_in_a_row)
        skip, saying = dice.randrange(5), dice.choice(self.statements)
        return lose_commits(proxy, Loss(when, how), times=times, skip=skip, saying=saying)

    def cut_connections(self, dice: random.Random) -> None:
        dice.choice(self.proxies).cut()

    def refuse_connections(self, dice: random.Random) -> None:
        proxy = dice.choice(self.proxies)
        proxy.refuse()
        proxy.cut()
        time.sleep(dice.uniform(0.5, 4))
        proxy.refuse(False)

    # -- the end

    def await_exit(self, name: str, seconds: float) -> None:
        """A process of the load must end in time, and with 0."""
        process = self.processes[name]
        try:
            code: int | str = process.wait(seconds)
        except subprocess.TimeoutExpired:
            process.kill()
            code = "nothing: it was killed in the end"
        if code:
            self.result.broken.append(f"{name} ended with {code}: {(self.folder / f'{name}.log').read_text()[-1500:]}")

    def stop_nodes(self, secrets: Iterable[str]) -> None:
        """In order; what they logged and measured is looked through for secrets and for faults of their own."""
        for node in self.nodes:
            told = httpx2.get(f"{node.url}/metrics", headers=SCRAPER, trust_env=False, timeout=60).text
            if any(secret in told or secret in node.log.read_text() for secret in secrets):
                self.result.broken.append(f"{node.url} told a secret in its metrics or its log")
            if code := node.stop():
                self.result.broken.append(f"{node.url} ended with {code}")
            self.judge_log(node)
        for proxy in self.proxies:
            proxy.close()

    def judge_log(self, node: ServerProcess) -> None:
        failures = Counter(
            _summary(event)[:300] for event in node.log_events() if event.get("level") in ("error", "critical")
        )
        self.result.lines += [f"{node.url} logged {count} times: {what}" for what, count in failures.items()]
        self.result.broken += [
            f"{node.url} logged a fault of its own: {what}"
            for what in failures
            if _EXCEPTION.match(what) and not _AWAY.search(what)
        ]


def _summary(event: Mapping[str, object]) -> str:
    """A run that passes deletes its logs, so this must name the cause. Twisted's failures have it in `traceback`."""
    if "traceback" in event:
        return f"{event['event']} ({_headline(str(event['traceback']))})"
    return _headline(str(event.get("exception", event.get("event"))))


def _headline(logged: str) -> str:
    """The line of a traceback that names its last exception. PostgreSQL's messages continue on further lines."""
    after_frames: list[str] = re.findall(r'^  File ".*\n(?: .*\n)*(\S.*)', logged, re.MULTILINE)
    return after_frames[-1] if after_frames else logged.strip().rpartition("\n")[2]


class WallClock:
    """The time of day of the processes that are started with `environ`. Their monotonic clock is left alone."""

    def __init__(self, file: Path) -> None:
        library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
        if library is None:
            raise SystemExit("clock steps need libfaketime: apt-get install libfaketime")
        self._file = file
        self.set(0)
        # Under libfaketime 0.9.10 `time.sleep` fails with EINVAL; a timed wait does the same and works.
        sleep = "import threading, time\ntime.sleep = threading.Event().wait\n"
        file.with_name("sitecustomize.py").write_text(sleep)
        self.environ = {
            "PYTHONPATH": str(file.parent),
            "LD_PRELOAD": str(library),
            "FAKETIME_TIMESTAMP_FILE": str(file),
            "FAKETIME_CACHE_DURATION": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        }

    def set(self, hours: int) -> None:
        self.hours = hours
        self._file.write_text(f"{hours:+}h")


def lose_commits(proxy: DatabaseProxy, loss: Loss, *, times: int, seconds: float = 5, **which: Any) -> int:
    """Loses the answers of up to `times` commits within `seconds`, and returns how many it was."""
    before = proxy.losses
    proxy.lose(loss, times=times, **which)
    with contextlib.suppress(AssertionError):
        eventually(lambda: proxy.losses - before >= times, seconds)
    proxy.policy = None
    return proxy.losses - before


def _limit(pid: int, what: int, value: int, dice: random.Random) -> None:
    before = resource.prlimit(pid, what)
    resource.prlimit(pid, what, (value, before[1]))
    time.sleep(dice.uniform(*FULL_SECONDS))
    resource.prlimit(pid, what, before)


def listed(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{name} {count:,}" for name, count in sorted(counts.items()))


def argument_parser(
    description: str | None, *, minutes: float, pause: float, patience: float
) -> argparse.ArgumentParser:
    """The options that every long run has, with its defaults."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=minutes, help="of faults; more if a case is still rare")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--only", default="", help="an expression: of the faults, those whose names match")
    parser.add_argument("--pause", type=float, default=pause, help="seconds at most between two faults of processes")
    parser.add_argument("--patience", type=float, default=patience, help="seconds to wait for work to end afterwards")
    keep = "a folder for the logs, the histories and the database (default: below var/faults, if the run fails)"
    parser.add_argument("--keep", type=Path, help=keep)
    return parser


def run_and_report(
    options: argparse.Namespace, make: Callable[[DatabaseServer], Stage], *, hits_min: int, database: str = "mariadb"
) -> int:
    """Runs a stage on a database server of its own and prints the result; returns the exit status."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as Ctrl-C: ends the faults, and audits what there is
    with DATABASES[database]() as server:
        place = f"Python {platform.python_version()}, Linux {platform.release()}, {os.cpu_count()} processors"
        print(f"commit {current_commit()}, seed {options.seed}, {server.description}, {place}", flush=True)
        manage(server.url, "migrate", "--verbosity", "0")
        stage, begin = make(server), time.monotonic()
        result = stage.result
        try:
            stage.run(seconds=options.minutes * 60, only=options.only, pause=options.pause, hits_min=hits_min)
        except BaseException as error:
            result.broken.append(f"the run itself failed: {error!r}")
            raise
        finally:
            print(f"{(time.monotonic() - begin) / 60:.0f} minutes in all", *result.lines, sep="\n", flush=True)
            if options.keep or not result.has_passed:
                _keep(server, result, options.keep or ROOT / "var" / "faults" / time.strftime("%Y%m%d-%H%M%S"))
    print(result.summary())
    return 0 if result.has_passed else 1


def current_commit() -> str:
    if shutil.which("git") is None:
        return "unknown"
    describe = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    return subprocess.run(describe, cwd=ROOT, capture_output=True, text=True, check=False).stdout.strip() or "unknown"


def _keep(server: DatabaseServer, result: Result, folder: Path) -> None:
    """Stops the server, and copies everything that is needed to analyze a finding."""
    shutil.copytree(engine.directory(), folder, dirs_exist_ok=True, symlinks=True)
    shutil.rmtree(folder / "database", ignore_errors=True)  # of an earlier run
    command = server.keep(folder)
    (folder / "findings.txt").write_text("".join(f"{fault}\n" for fault in result.broken))
    (folder / "too-rare.txt").write_text("".join(f"{case}\n" for case in result.too_rare))
    (folder / "faults.txt").write_text("".join(f"{at:.3f} repaired: {kind}\n" for kind, at in result.repaired))
    print(f"kept in {folder}; open its database with: {command}")
