"""Everything at once: no error reaches a caller, nothing is lost or doubled.

The books are counted again by the fixture; here it is said that every task that was accepted came to its end.
"""

import random
import time
from functools import partial

import pytest
from django.db import connection

from tasks_app.contract.rulings import Report
from tasks_app.domain.core.attempts import attempts
from tasks_app.domain.core.claims import claims
from tasks_app.domain.core.submission import registry
from tasks_app.domain.core.sweeps import sweeps
from tasks_app.domain.upkeep import rechecks
from tasks_app.observability.telemetry import DATABASE_RETRIES
from tasks_app.rules.attempt_items import Answer, RenewItem
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import together
from tests.tasks_app.factories import SAFE_AT_ONCE, make_tenant

SUBMITTERS, WORKERS, PER_SUBMITTER = 3, 4, 20
KEYS = (None, None, "k0", "k1", "k2")


def deadlocks() -> float:
    return DATABASE_RETRIES.labels(code="40P01" if connection.vendor == "postgresql" else "1213")._value.get()


@pytest.mark.parametrize("policy", ["AGED", "STRICT"])
def test_submitters_workers_and_sweepers_at_once_do_every_task(database: None, policy: str):
    tenant = make_tenant(policy=policy, resource_limit=2)
    queues = [tenant.queue_id, tenant.queue(max_running=5)]
    registry.handler_refs(tenant.namespace_id, [("h", "1")])
    orders = [f.order(tenant, queue_ids=[queue], limit=4) for queue in queues]
    task_ids: list[str] = []
    answers: list[Answer] = []
    before = deadlocks()

    def is_done() -> bool:
        time.sleep(0.005)
        return len(task_ids) == SUBMITTERS * PER_SUBMITTER and not f.application_row(tenant).unfinished

    def submit(choose: random.Random) -> None:
        options = {"queue_id": queues, "resource_key": KEYS, "priority": [0, 1, 9], "delay_ms": [None, None, 1]}
        for _ in range(PER_SUBMITTER):
            fields = {name: choose.choice(values) for name, values in options.items()}
            task_ids.append(f.submit(tenant, retry=SAFE_AT_ONCE, **fields))

    def work(choose: random.Random) -> None:
        while (offers := claims.claim(choose.choice(orders)).offers) or not is_done():
            if choose.random() < 0.15:
                f.release(*offers)
                continue
            results = zip(offers, f.start_all(tenant, offers), strict=True)
            started = [offer for offer, result in results if result.answer is Answer.STARTED]
            attempts.renew([RenewItem(f.held(offer)) for offer in started])
            ends = choose.choices([Report.FAILED, Report.SUCCEEDED], [1, 9], k=len(started))
            reports = [
                f.report_of(offer, end, retry_after_ms=choose.choice([0, 1]))
                for offer, end in zip(started, ends, strict=True)
            ]
            answers.extend(result.answer for result in attempts.move(reports))

    def sweep(_: random.Random) -> None:
        while not is_done():
            sweeps.sweep_due()
            rechecks.recheck_resource_keys()

    parties = [submit] * SUBMITTERS + [work] * WORKERS + [sweep] * 2
    outcomes = together([partial(party, random.Random(seed)) for seed, party in enumerate(parties)])
    assert outcomes == [None] * len(parties)
    tasks = f.rows_of("orbit_task")
    assert sorted(task.task_id for task in tasks) == sorted(task_ids)
    assert {task.state for task in tasks} <= {"SUCCEEDED", "FAILED"}
    assert sum(task.attempts for task in tasks) == len(f.rows_of("orbit_attempt")) == len(answers)
    # Retries are there to be used, but a storm of them would be a fault of the lock order.
    assert deadlocks() - before <= len(task_ids)
