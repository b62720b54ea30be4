"""Who asks a site for galleries, and the storage nodes that hold them, each in a process that may be frozen or killed.

python -m tests.system.faults.site_parties requesters|storage ORDERS    (JSON, see `Orders`)
"""

import contextlib
import itertools
import json
import os
import random
import sys
import threading
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx2

from tests.support.python import PythonProcess
from tests.system.faults.auditor import Database, History
from tests.system.faults.killable import AnyNode
from tests.system.faults.parties import start_party
from tools.lifecycle_fakes.storage_node import Event, FakeStorageNode

REQUESTERS = 12
STORAGE_NODES = 4
ANSWER_SECONDS = 8.0  # longer than any answer of the upstream, shorter than a node is frozen
AGAIN = 0.1  # of the requests are about a gid that was asked for before
LOST_FOR_EVER = 0.03  # of the storage nodes that vanish; an operator gives all that they had to others
DOWNLOADING, COMPLETE = 1, 4


@dataclass(frozen=True)
class Orders:
    """What a party must know."""

    seed: int
    urls: Sequence[str]
    node_ports: Sequence[int]  # where storage nodes connect
    database_url: str  # not through a proxy: the auditor's look
    token: str
    folder: str

    def stop(self, role: str) -> None:
        (Path(self.folder) / f"{role}.stop").touch()

    def goes_on(self, role: str) -> bool:
        return not (Path(self.folder) / f"{role}.stop").exists()

    def history(self, name: str) -> History:
        return History(Path(self.folder) / f"{name}.history")

    def start(self, role: str) -> PythonProcess:
        return start_party(__name__, role, self, Path(self.folder) / f"{role}.log")


# -- requesters


def requesters(orders: Orders) -> None:
    """People who click until they get an answer, and now and then on what they have had before."""
    gids = itertools.count(1)

    def ask(number: int) -> None:
        api, history = AnyNode(orders.urls, orders.token, timeout=ANSWER_SECONDS), orders.history(f"asked-{number}")
        dice = random.Random(f"{orders.seed} {number}")
        gid = 1
        while orders.goes_on("requesters"):
            gid = dice.randint(1, gid) if dice.random() < AGAIN else next(gids)
            history.write("asked", gid=gid)
            request_until_known(api, gid, history)

    with ThreadPoolExecutor(REQUESTERS) as pool:
        list(pool.map(ask, range(REQUESTERS)))


def request_until_known(api: AnyNode, gid: int, history: History) -> None:
    """The second click asks nobody, unless the first left nothing behind."""
    while True:
        try:
            answer = api.post("/v1/operations", {"gid": gid, "name": f"gallery {gid}", "requester": f"r{gid % 20}"})
        except httpx2.HTTPError:
            continue
        if answer.status == 503:
            time.sleep(0.1)
            continue
        known = answer.data["operation"]["operation_id"] if answer.status in (201, 202) else None
        history.write("told", gid=gid, status=answer.status, operation_id=known)
        return


# -- storage nodes


class Keeper:
    """A storage node that reports on all it was told at once, repeats what is long gone, and vanishes now and then."""

    def __init__(self, number: int, orders: Orders) -> None:
        self._orders, self._number = orders, number
        self._dice = random.Random(f"{orders.seed} storage {number}")
        self._history = orders.history(f"storage-{number}")
        self._database = Database(orders.database_url)
        self._lives = itertools.count(1)
        self._begin()

    def _begin(self) -> None:
        """A machine with empty disks, and a name that nobody knows."""
        self._told: deque[Event] = deque()
        self._gone: dict[int, str | None] = {}  # gid -> operation id of what was deleted here
        self._is_open = False
        name = f"storage-{self._number}-{next(self._lives)}"
        self._node = FakeStorageNode(name=name, token=self._orders.token, on_event=self._hear)

    def _hear(self, event: Event) -> None:
        if event["event"] == "command":
            self._told.append(event)
        elif event["event"] == "closed":
            self._is_open = False
        elif event["event"] in ("ack", "ack_lost"):
            # Looked up at once: a moment later the commit that it ran ahead of would be there.
            receipts = self._database.rows(
                f"SELECT result FROM orbit_report_receipt WHERE report_id = '{event['reportId']}'"
            )
            self._history.write(
                "acknowledged", report_id=event["reportId"], result=event["result"], committed=bool(receipts)
            )

    def run(self) -> None:
        while self._orders.goes_on("storage"):
            node = self._node
            node.port, after = self._dice.choice(self._orders.node_ports), len(node.events)
            with contextlib.suppress(OSError, TimeoutError):
                self._is_open = True
                node.connect()
                node.wait_for(lambda event: event["event"] == "hello", after=after)
                self._work(time.monotonic() + self._dice.uniform(1, 10))
            if not self._orders.goes_on("storage"):
                break
            node.lose_acks(self._dice.randrange(3))
            self._say()  # what is on its way when the connection ends
            node.disconnect()
            with contextlib.suppress(TimeoutError):
                node.wait_for(lambda event: event["event"] == "closed", after=after)
            node.lose_acks(0)
            if self._dice.random() < LOST_FOR_EVER and self._orders.goes_on("requesters"):
                (Path(self._orders.folder) / f"{node.name}.lost").touch()
                self._history.write("lost", name=node.name)
                self._begin()
            else:
                self._history.write("vanished", name=node.name)
            time.sleep(self._dice.uniform(0, 1))

    def _work(self, until: float) -> None:
        while self._is_open and time.monotonic() < until and self._orders.goes_on("storage"):
            self._say()
            time.sleep(0.1)

    def _say(self) -> None:
        """One report on everything that was told since the last one, and then the end of what it began."""
        node, begun, ended = self._node, dict[int, dict[str, Any]](), dict[int, dict[str, Any]]()
        while self._told:
            command = self._told.popleft()
            gid = command["gid"]
            if command["action"] == "DOWNLOAD":
                begun[gid] = {"gid": gid, "status": DOWNLOADING, "progress": 10}
                ended[gid] = {"gid": gid, "status": COMPLETE}
            elif self._dice.random() < 0.1:
                begun[gid] = {"gid": gid, "error": "the files are in use"}
                ended.pop(gid, None)
            else:
                begun[gid] = {"gid": gid, "deleted": True}
                ended.pop(gid, None)
                self._gone[gid] = node.holdings.get(gid)
        for tasks in (begun, ended):
            if tasks:
                node.report(*tasks.values())
        ghosts = {gid: known for gid, known in self._gone.items() if known is not None}
        if ghosts and self._dice.random() < 0.2:
            chosen = self._dice.sample(sorted(ghosts), min(5, len(ghosts)))
            report_id = node.report(
                *({"gid": gid, "status": DOWNLOADING, "progress": 50} for gid in chosen),
                report_id=f"ghosts-{node.name}-{os.urandom(6).hex()}",
                operation_ids={str(gid): str(ghosts[gid]) for gid in chosen},
            )
            self._history.write("ghosts", report_id=report_id, operation_ids=[ghosts[gid] for gid in chosen])


def storage(orders: Orders) -> None:
    threads = [threading.Thread(target=Keeper(number, orders).run) for number in range(STORAGE_NODES)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


if __name__ == "__main__":
    {"requesters": requesters, "storage": storage}[sys.argv[1]](Orders(**json.loads(sys.argv[2])))
