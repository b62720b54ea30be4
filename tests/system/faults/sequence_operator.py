"""Watches the sequences of `courier` during a fault run, ends their halts, cancels tasks and fills a queue."""

import contextlib
import random
import time

import httpx2

from tests.support.server import Credentials
from tests.system.faults.audit_sequences import audit_heads, read_members
from tests.system.faults.database_servers import outage_errors
from tests.system.faults.killable import AnyNode
from tests.system.faults.limit_changes import try_queue_limit
from tests.system.faults.stage import Stage

PAUSE_SECONDS = 1.0
REPLAYED = 0.6  # the share of halts
CANCELED = 0.3  # the share of rounds
FULL_SECONDS, CYCLE_SECONDS = 4, 16  # A queue that stayed full would make the relays back off for a minute.


class SequenceOperator:
    def __init__(self, stage: Stage, tenant: Credentials) -> None:
        self._stage, self._namespace_id = stage, tenant.namespace_id
        self._api = AnyNode(stage.urls, tenant.token, timeout=15)
        self._dice = random.Random(f"{stage.seed} sequences")
        self.looks = 0  # at which a task waited
        self.queues: dict[str, str] = {}  # ids by name

    def make_queues(self) -> None:
        self.queues = {name: self._api.make_queue(name=name)["queue_id"] for name in ("wide", "narrow")}

    def run(self) -> None:
        while not self._stage.finished.wait(PAUSE_SECONDS):
            with contextlib.suppress(httpx2.HTTPError, *outage_errors()):  # The next round finds what is left.
                self._look_and_act()

    def fill_queue_in_turns(self) -> None:
        """Has a thread of its own, because an audit can take longer than the queue is to stay full."""
        while not self._stage.finished.wait(PAUSE_SECONDS):
            with contextlib.suppress(httpx2.HTTPError, *outage_errors()):  # The next round sets the limit.
                self._set_limit()

    def _set_limit(self) -> None:
        is_ending = self._stage.stopped.is_set()
        limit = 2 if time.monotonic() % CYCLE_SECONDS < FULL_SECONDS and not is_ending else None
        with self._stage.database() as orbit:
            current = orbit.value(f"SELECT max_unfinished FROM orbit_queue WHERE queue_id = '{self.queues['narrow']}'")
        if current != limit:
            try_queue_limit(self._api, self.queues["narrow"], "unfinished", limit)

    def _look_and_act(self) -> None:
        tasks = f"SELECT task_id, revision FROM orbit_task WHERE namespace_id = '{self._namespace_id}'"
        tasks += " AND sequence_key IS NOT NULL"
        with self._stage.database() as orbit:
            members, rechecked = read_members(orbit, self._namespace_id)
            halting = orbit.rows(f"{tasks} AND attention = 'DEAD' AND sequence_continues IS NULL")
            unfinished = orbit.rows(f"{tasks} AND finished_at IS NULL")
        self._stage.result.broken += [f"at work: {fault}" for fault in audit_heads(members, rechecked)]
        self.looks += any(one.is_waiting for one in members)
        # After the last fault, a cancel could hide that a sequence is stuck.
        if unfinished and self._dice.random() < CANCELED and not self._stage.stopped.is_set():
            self._post("cancel", *self._dice.choice(unfinished))
        for task_id, revision in halting:
            # A task always gets the same decision. After a dismissal, a delayed replay would join the sequence's end.
            self._post("replay" if random.Random(task_id).random() < REPLAYED else "dismiss", task_id, revision)

    def _post(self, action: str, task_id: str, revision: int) -> None:
        path = f"/v1/tasks/{task_id}:{action}"
        if action == "replay":
            answer = self._api.post(path, {}, key=f"replay-{task_id}")
        else:
            answer = self._api.post(path, {"revision": str(revision), "reason": "checked"})
        if answer.status not in (200, 201, 503) and (action, answer.status) != ("cancel", 409):
            self._stage.result.broken.append(f"{path} was answered with {answer.status} {answer.code}")
