"""Nodes that are killed, ended and frozen, and whose ways to the database lose answers: what every long run has.

A run subclasses `Stage`, adds who is at work and what else can go wrong, and deals the faults with `inject`.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import re
import resource
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import httpx2

from tests.support.mysql_proxy import How, Loss, MysqlProxy, When
from tests.support.server import READY_SECONDS_MAX, ROOT, ServerProcess
from tests.support.waiting import eventually

FROZEN_SECONDS = 3.0, 9.0  # some shorter than a lease, some longer
FULL_SECONDS = 1.0, 6.0
PAUSE_SECONDS = 2.0  # at most, between two faults of a series
PROCESSES = "processes"  # the series whose faults take long to come back from
LOST = "answer of COMMIT lost"

_EXCEPTION = re.compile(r"[\w.]+: ")
_AWAY = re.compile(r"OperationalError|InterfaceError|Unavailable|CommitOutcomeUnknown")  # the database was

Act = Callable[[random.Random], int | None]  # how many faults it was; None: one


@dataclass
class Result:
    """What was injected, what it did, and every broken promise."""

    broken: list[str] = field(default_factory=list)
    hits: Counter[str] = field(default_factory=Counter)
    repaired: list[tuple[str, float]] = field(default_factory=list)  # kind of fault, when it was over
    lines: list[str] = field(default_factory=list)

    @property
    def unknown_commits(self) -> int:
        return sum(count for kind, count in list(self.hits.items()) if kind.startswith(LOST))


class Stage:
    """One node for each of `settings`. `said`: what transactions say whose COMMIT may be lost; b"" is any."""

    said: Sequence[bytes] = (b"",)

    def __init__(
        self,
        database_url: str,
        *,
        seed: int,
        settings: Iterable[Mapping[str, str]],
        checkouts: Sequence[Path] = (ROOT,),
    ) -> None:
        self.database_url, self.seed, self.checkouts = database_url, seed, checkouts
        self.result = Result()
        self.stopped = threading.Event()
        place = urlsplit(database_url)
        self.proxies: list[MysqlProxy] = []
        self.nodes: list[ServerProcess] = []
        for number, its in enumerate(settings):
            proxy = MysqlProxy(place.hostname or "127.0.0.1", place.port or 3306, remember=0)
            node = ServerProcess(proxy.instead_of(database_url), ORBIT_NODE_ID=f"node-{number}", **its)
            self.proxies.append(proxy)
            self.nodes.append(node)
        self.urls = [node.url for node in self.nodes]

    def start_nodes(self) -> None:
        for node, checkout in zip(self.nodes, itertools.cycle(self.checkouts), strict=False):
            node.checkout = checkout
            node.start()

    # -- faults

    def inject(self, name: str, faults: Mapping[str, Act], pause: float) -> None:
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
        """As a supervisor does: started again until it lives."""
        before, node.checkout = node.checkout, dice.choice(self.checkouts)
        if before != node.checkout:
            self.result.hits["node replaced by the other version"] += 1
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
        before, times = proxy.losses, 1 if how is How.SILENCE else dice.randint(3, 8)
        proxy.lose(Loss(when, how), times=times, skip=dice.randrange(5), saying=dice.choice(self.said))
        with contextlib.suppress(AssertionError):
            eventually(lambda: proxy.losses - before >= times, 5)
        proxy.policy = None
        return proxy.losses - before

    def cut_connections(self, dice: random.Random) -> None:
        dice.choice(self.proxies).cut()

    def refuse_connections(self, dice: random.Random) -> None:
        proxy = dice.choice(self.proxies)
        proxy.refuse()
        proxy.cut()
        time.sleep(dice.uniform(0.5, 4))
        proxy.refuse(False)

    # -- the end

    def stop_nodes(self, secrets: Iterable[str]) -> None:
        """In order; what they logged and measured is looked through for secrets and for faults of their own."""
        for node in self.nodes:
            told = httpx2.get(f"{node.url}/metrics", trust_env=False, timeout=60).text
            if any(secret in told or secret in node.log.read_text() for secret in secrets):
                self.result.broken.append(f"{node.url} told a secret in its metrics or its log")
            if code := node.stop():
                self.result.broken.append(f"{node.url} ended with {code}")
            failures = Counter(
                str(event.get("exception", event.get("event"))).strip().rpartition("\n")[2][:300]
                for event in node.log_events()
                if event.get("level") in ("error", "critical")
            )
            self.result.lines += [f"{node.url} logged {count} times: {what}" for what, count in failures.items()]
            self.result.broken += [
                f"{node.url} logged a fault of its own: {what}"
                for what in failures
                if _EXCEPTION.match(what) and not _AWAY.search(what)
            ]
        for proxy in self.proxies:
            proxy.close()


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


def freeze(pid: int, dice: random.Random, seconds: tuple[float, float] = FROZEN_SECONDS) -> None:
    os.kill(pid, signal.SIGSTOP)
    time.sleep(dice.uniform(*seconds))
    os.kill(pid, signal.SIGCONT)


def _limit(pid: int, what: int, value: int, dice: random.Random) -> None:
    before = resource.prlimit(pid, what)
    resource.prlimit(pid, what, (value, before[1]))
    time.sleep(dice.uniform(*FULL_SECONDS))
    resource.prlimit(pid, what, before)


def listed(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{name} {count:,}" for name, count in sorted(counts.items()))
