"""Runs the Django project in `courier` during a fault run: its web processes, relay and workers, and their faults."""

import json
import random
import time
from contextlib import suppress
from functools import partial

from tests.support.server import COMMAND_SECONDS_MAX, bootstrap
from tests.support.waiting import eventually
from tests.system.faults.acts import Act, freeze
from tests.system.faults.audit_failures import audit_failures, read_deliveries
from tests.system.faults.auditor import Report
from tests.system.faults.database_servers import DatabaseServer, outage_errors
from tests.system.faults.projects import RELAY, WEB, WORKER, Project
from tests.system.faults.sequence_operator import SequenceOperator
from tests.system.faults.stage import Stage, Tls

NAME = "courier"  # of the project's database and of its application
SLOTS = 8
WATCH_SECONDS = 0.25
SEQUENCE_ROWS = "SELECT COUNT(*) + (SELECT COUNT(*) FROM orbit_sequence_place) FROM orbit_sequence"
WATCHES, TASKS_WITH_ON_FAILURE = "SELECT COUNT(*) FROM orbit_outbox_feedposition", 3
FROZEN_SECONDS = 6.0, 14.0  # longer than a lease
CALM_SECONDS = 6.0  # before each fault, so that a killed worker has started again
FAILURE_SECONDS = 15.0  # to wait for a commit that calls `on_failure`


class Courier(Project):
    def __init__(self, server: DatabaseServer, stage: Stage, tls: Tls) -> None:
        super().__init__(NAME, bootstrap(server.url, application=NAME, namespace="one"), server, stage.folder, tls)
        self._stage = stage
        self.operator = SequenceOperator(stage, self.tenant)
        self.seen_at: dict[tuple[str, int], float] = {}  # by task and revision

    def start(self) -> None:
        self.operator.make_queues()
        scanner = "tests.system.faults.courier.scanner", json.dumps(self.operator.queues)
        self._add("courier-relay", RELAY, self._stage.urls[-1], "django", "orbit_outbox_relay")  # beside the workers'
        for number, url in enumerate(self._stage.urls):
            self._add(f"courier-worker-{number}", WORKER, url, "django", "orbit", f"--concurrency={SLOTS}")
            self._add(f"scanner-{number}", WEB, url, *scanner, url, self._stage.urls[number - 1])
        with self.database() as project:  # Failures count only after a worker has begun to watch for them.
            eventually(lambda: project.value(WATCHES) >= TASKS_WITH_ON_FAILURE, COMMAND_SECONDS_MAX)
        self._add("courier-web", WEB, self._stage.urls[0], "tests.system.faults.courier.web")

    def faults(self) -> dict[str, Act]:
        def inject(fault: Act, dice: random.Random) -> int | None:
            return 0 if self._stage.stopped.wait(CALM_SECONDS) else fault(dice)

        return {
            "on_failure's worker killed": partial(inject, self._kill_worker),
            "on_failure's worker frozen": partial(inject, self._freeze_worker),
            "on_failure's COMMIT unanswered": partial(
                inject, partial(self._lose_commits, [b"tasks.notify"], seconds=FAILURE_SECONDS)
            ),
            "sequences' relay frozen": partial(inject, lambda dice: freeze(self.processes["courier-relay"].pid, dice)),
            "sequences' COMMIT unanswered": partial(inject, partial(self._lose_commits, [b"tasks.scan", b"SENT"])),
        }

    def watch_snoozes(self) -> None:
        """Records when snoozes become visible. Under faults, the feed's reader is often later than a hold's end."""
        scheduled = (
            "SELECT t.task_id, t.revision FROM orbit_queue q JOIN orbit_task t ON t.queue_id = q.queue_id"
            f" WHERE q.namespace_id = '{self.tenant.namespace_id}' AND t.state = 'SCHEDULED'"
        )
        while not self._stage.finished.wait(WATCH_SECONDS):
            with suppress(*outage_errors()), self._stage.database() as orbit:
                while not self._stage.finished.wait(WATCH_SECONDS):
                    for task_id, revision in orbit.rows(scheduled):
                        self.seen_at.setdefault((task_id, revision), time.time())

    def audit(self) -> Report:
        with self._stage.database() as orbit, self.database() as project:
            return audit_failures(*read_deliveries(orbit, project))

    def _kill_worker(self, dice: random.Random) -> None:
        self._restart(dice.choice(self.names(WORKER)), dice)

    def _freeze_worker(self, dice: random.Random) -> None:
        freeze(self.processes[dice.choice(self.names(WORKER))].pid, dice, FROZEN_SECONDS)
