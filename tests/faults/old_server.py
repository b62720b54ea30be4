"""A server of the last release that ignores the parts of counts. It joins a fault run, serves, and leaves again."""

import contextlib
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import cached_property

from tests.faults.acts import Act
from tests.faults.auditor import History
from tests.faults.count_samples import CountSamples
from tests.faults.killable import Orders
from tests.faults.load_minimums import ACCEPTED_BY_OLD, STARTED_BY_OLD
from tests.faults.stage import Stage
from tests.releases.archive import unpack, version_of
from tests.support.server import ServerProcess

RELEASE = "3a63b9d"
NODE_ID = "old"
WORKER, SLOTS = "worker-of-old", 32
CALM_BEFORE_SECONDS, CALM_AFTER_SECONDS = 20.0, 60.0  # Counts have parts only while it is away.
SERVING_SECONDS = 15.0, 25.0
MISSED_AFTER_SECONDS = 30.0  # Until then, a killed server counts as alive.


class OldServer:
    def __init__(self, stage: Stage, samples: CountSamples, settings: Mapping[str, str]) -> None:
        self._stage, self._samples, self._settings = stage, samples, settings
        self.clients: list[Orders] = []  # On each visit, it gets a client like one of these.
        self.without_new_features: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
        self.visits = 0
        self._ends = Counter[str]()
        self._seconds = 0.0

    def faults(self) -> dict[str, Act]:
        return {"old server came and went": self._visit}

    def judge(self) -> None:
        result, version = self._stage.result, version_of(RELEASE)
        self._stage.judge_log(self._node)
        with self._stage.database() as database:
            versions = database.column(f"SELECT version FROM orbit_node WHERE node_id = '{NODE_ID}'")
        if set(versions) - {version}:  # Maintenance may have removed its row.
            result.broken.append(f"the old server registered as {versions}, not as {version}")
        started = History.read([self._stage.folder / f"{WORKER}.history"])
        self._samples.cases[STARTED_BY_OLD] = sum(entry["event"] == "started" for entry in started)
        result.lines.append(
            f"a server of {version} was stopped {self._ends['stopped']} times and killed {self._ends['killed']} times;"
            f" counts were not compared for {self._seconds:.0f} s"
        )

    @cached_property
    def _node(self) -> ServerProcess:
        """It shares the first node's proxy, and so the faults of its connections."""
        checkout = unpack(RELEASE, self._stage.folder / RELEASE)
        settings = {**self._settings, "ORBIT_NODE_ID": NODE_ID, "PYTHONPATH": str(checkout / "sdk")}
        node = ServerProcess(self._stage.nodes[0].database_url, **settings)
        node.checkout = checkout
        return node

    def _visit(self, dice: random.Random) -> int:
        stage = self._stage
        if stage.stopped.wait(CALM_BEFORE_SECONDS):
            return 0
        self.visits += 1
        end = "stopped" if self.visits % 2 else "killed"
        with contextlib.ExitStack() as stack:
            with self.without_new_features():
                begin = time.monotonic()
                stack.enter_context(self._samples.excused())
                self._serve(end, dice)
            if end == "killed":
                stage.stopped.wait(MISSED_AFTER_SECONDS)
        self._ends[end] += 1
        self._seconds += time.monotonic() - begin
        stage.stopped.wait(CALM_AFTER_SECONDS)
        return 1

    def _serve(self, end: str, dice: random.Random) -> None:
        """Its client and its worker know no other server, and are still at work when it ends."""
        stage, node = self._stage, self._node
        orders = replace(dice.choice(self.clients), name=f"client-of-old-{self.visits}", urls=[node.url])
        with self._client(orders), contextlib.ExitStack() as stack:
            stack.callback(node.kill)
            stage.start_until_alive(node)
            worker = replace(orders, name=WORKER, concurrency=SLOTS).start("worker")
            stack.callback(worker.wait)
            stack.callback(worker.kill)
            stage.stopped.wait(dice.uniform(*SERVING_SECONDS))
            if end == "killed":
                node.kill()
            elif code := node.stop():
                stage.result.broken.append(f"the old server ended with {code} when it was asked to end")

    @contextlib.contextmanager
    def _client(self, orders: Orders) -> Iterator[None]:
        """Afterwards, the client repeats its unanswered requests at the other servers."""
        client = orders.start("client")
        try:
            yield
        finally:
            client.kill()
            client.wait()
        self._samples.cases[ACCEPTED_BY_OLD] += len(
            {entry["task_id"] for entry in History.read([orders.path]) if entry["event"] == "accepted"}
        )
        self._stage.processes[orders.name] = replace(orders, urls=self._stage.urls, only_repeats=True).start("client")
        self._stage.await_exit(orders.name, self._stage.patience)
