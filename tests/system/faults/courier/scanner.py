"""Adds scans to a few sequences, through the outbox and over HTTP, until the file `stop` exists.

Run it in the folder of the fault run. Its arguments are the queues' ids by name, as JSON, and the nodes' URLs.
"""

import json
import os
import random
import secrets
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple

import django
import httpx2
from django.db import Error, connection, transaction

from tests.support.api import Api, task_request
from tests.system.faults.audit_failures import MODULE
from tests.system.faults.audit_sequences import HTTP, NEVER_SENT, OUTBOX
from tests.system.faults.courier.web import enqueue
from tests.system.faults.killable import AnyNode
from tests.system.faults.parties import ANSWER_SECONDS

ROUTES = 16  # sequence keys; few, so that scanners meet
PAUSE_SECONDS = 0.3, 1.5
BACKLOG_MAX = 60  # outbox entries and waiting tasks
PROVOKED_REFUSALS = 3  # for each scanner
# Most scans meet a mishap, because only a few hundred run in ten minutes of faults.
FATES = 8 * ["arrives"] + 6 * ["stumbles", "needs a replay"] + 4 * ["expires"] + ["raises", "vanishes"]


class Scan(NamedTuple):
    name: str
    route: str
    fate: str
    halts: bool
    queue: str
    priority: int
    fairness_key: str

    @property
    def options(self) -> dict[str, Any]:
        return {"sequence_key": self.route, "priority": self.priority, "fairness_key": self.fairness_key}

    @property
    def function(self) -> str:
        return "scan" if self.halts else "scan_or_skip"


def main(queues: dict[str, str], urls: list[str]) -> None:
    django.setup()
    from tests.system.faults.courier.tasks import history

    token = json.loads(Path(os.environ["ORBIT_CREDENTIALS_FILE"]).read_text())["token"]
    api, dice = AnyNode(urls, token, timeout=ANSWER_SECONDS), random.Random()
    refused: set[str] = set()
    while not Path("stop").exists():
        time.sleep(dice.uniform(*PAUSE_SECONDS))
        group = secrets.token_hex(6)
        try:
            # On a slow machine the backlog hardly ever ends, so a few batches go to the full queue in spite of it.
            provokes_refusal = len(refused) < PROVOKED_REFUSALS and _has_limit(api, queues["narrow"])
            if not provokes_refusal and _has_backlog(api):
                continue
            way = HTTP if provokes_refusal else dice.choice([OUTBOX, HTTP])
            scans = _deal(group, way, list(queues), dice)
            history().write("scanning", group=group, way=way, scans=scans)
            if way == OUTBOX:
                _enqueue(scans)
            else:
                while codes := _submit(api, scans, queues):
                    if "QUEUE_FULL" in codes:
                        history().write("no room for scans", group=group)
                        refused.add(group)
                    time.sleep(1)
            history().write("scanned", group=group)
        except (Error, httpx2.HTTPError) as error:
            history().write("round abandoned", error=repr(error))
            connection.close()


def _has_limit(api: Api, queue_id: str) -> bool:
    answer = api.get(f"/v1/queues/{queue_id}")
    return answer.status != 503 and answer.expect(200).data["queue"]["max_unfinished"] is not None


def _has_backlog(api: Api) -> bool:
    from orbit_sdk.contrib.django.models import OutboxEntry

    pending = OutboxEntry.objects.filter(state="PENDING").count()
    waiting = api.get(f"/v1/tasks?state=SCHEDULED&limit={BACKLOG_MAX}")
    return waiting.status == 503 or pending + len(waiting.expect(200).data["items"]) >= BACKLOG_MAX


def _deal(group: str, way: str, queues: list[str], dice: random.Random) -> list[Scan]:
    """Returns scans of two routes, whose queues, priorities and fairness keys would each reorder them."""
    routes = dice.sample(range(ROUTES), 2)
    return [
        Scan(
            name=f"{group}.{position}",
            route=f"route {dice.choice(routes)}",
            fate=dice.choice([*FATES, *NEVER_SENT] if way == OUTBOX else FATES),
            halts=dice.random() < 0.7,
            queue=dice.choice(queues),
            priority=dice.choice([0, 9]),
            fairness_key=f"scanner {dice.randrange(2)}",
        )
        for position in range(dice.choice([1, 5, 10]))
    ]


def _enqueue(scans: list[Scan]) -> None:
    from tests.system.faults.courier import tasks

    with transaction.atomic():
        for scan in scans:
            enqueue(getattr(tasks, scan.function).using(queue_name=scan.queue, **scan.options), scan.name, scan.fate)


def _submit(api: Api, scans: list[Scan], queues: dict[str, str]) -> set[str]:
    """Sends the whole batch, and returns the reasons to send it again."""
    items = [{"idempotency_key": scan.name, "task": _request(scan, queues[scan.queue])} for scan in scans]
    try:
        answer = api.post("/v1/tasks:batch", {"items": items})
    except httpx2.HTTPError as error:
        return {type(error).__name__}
    if answer.status == 503:
        return {"UNAVAILABLE"}
    left = [item for item in answer.expect(200).data["items"] if item["status"] != "ACCEPTED"]
    assert all(item["status"] != "REJECTED" or item["error"]["code"] == "QUEUE_FULL" for item in left), left
    return {item["error"]["code"] for item in left}


def _request(scan: Scan, queue_id: str) -> dict[str, Any]:
    expiry = {"expires_in_ms": 3_000} if scan.fate == "expires" else {}
    return task_request(
        queue_id,
        handler=f"{MODULE}.{scan.function}",
        payload={"args": [scan.name, scan.fate], "kwargs": {}},
        retry={"mode": "SAFE", "max_attempts": 2, "initial_backoff_ms": 50},
        sequence_on_failure="halt" if scan.halts else "continue",
        **(scan.options | expiry),
    )


if __name__ == "__main__":
    main(json.loads(sys.argv[1]), sys.argv[2:])
