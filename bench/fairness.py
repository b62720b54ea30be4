"""Benchmarks of fairness keys: what they cost a claim and a worker, and how well they isolate a flood."""

import random
import time
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import accumulate, count, cycle, permutations, takewhile
from typing import Any
from uuid import uuid4

from bench.place import Place
from bench.workloads import (
    QUICK,
    RETRIES,
    ROUNDS,
    SEED,
    Client,
    Figure,
    Scale,
    Tenant,
    claim_ms,
    drain_queued,
    running_worker,
)
from tasks_app.contract.key_choice import ROUND
from tests.support.waiting import eventually
from tools.node import Node

CUSTOMERS = 1_000
SLOTS_PER_NODE = 10
FLOOD_TASK_SECONDS, SMALL_TASK_SECONDS = 1.0, 0.05
WARM_UP_SECONDS = 5
SEND_EVERY_SECONDS = 0.04
NS = 1_000_000_000


def claim(place: Place, scale: Scale) -> Iterator[Figure]:
    """The median time of a claim of 8 under each load, alternating with claims from a queue with ten keys."""
    flood_tasks = scale.backlogs[0]
    many = flood_tasks // 10
    ten_keys = _filled(place, "ten", {"seq MOD 10": 10_000})
    small = {f"seq MOD {CUSTOMERS}": 3 * CUSTOMERS}

    def measured(what: str, tenant: Tenant, baseline: Tenant = ten_keys, note: str = "raw: ten keys") -> Figure:
        figure = Figure(f"claim of 8, {what}", "ms", note=note)
        for _ in range(ROUNDS):
            figure.add(claim_ms(tenant, scale), claim_ms(baseline, scale))
        return figure

    yield measured("ten keys", ten_keys, _filled(place, "none", {"NULL": 10_000}), "raw: no keys")
    yield measured(f"{many:,} keys", _filled(place, "many", {f"seq MOD {many}": 2 * many}))
    flooded = _filled(place, "flood", {"'flood'": flood_tasks, **small})
    yield measured(f"one key with {flood_tasks:,} tasks and {CUSTOMERS:,} small ones", flooded)
    for name, paused, max_running in (("paused", True, None), ("limited", False, 0)):
        tenant = _filled(place, name, {"'flood'": many, "seq MOD 10": 10_000})
        tenant.cursor.execute(
            "INSERT INTO orbit_fairness_key (queue_id, fairness_key, weight, paused, max_running, tokens_at)"
            " VALUES (%s, 'flood', 1, %s, %s, 0)",
            [tenant.queue_id, paused, max_running],
        )
        yield measured(f"ten keys and {many:,} tasks of a {name} key", tenant)


def _filled(place: Place, name: str, tasks_by_key_sql: dict[str, int]) -> Tenant:
    """Returns a tenant whose queue has these tasks, and the rows that submitting them would have written."""
    tenant = Tenant(place, f"fair-claim-{name}")
    for key_sql, tasks in tasks_by_key_sql.items():
        tenant.fill(tasks, key_sql=key_sql)
    has_keys = tenant.cursor.execute(
        "INSERT INTO orbit_key_backlog"
        " (queue_id, fairness_key, lane, handler_ref, tier, share, turn, turn_at, opens_at)"
        " SELECT DISTINCT queue_id, fairness_key, lane, handler_ref, tier, 0, %s, 0, 0 FROM orbit_task"
        " WHERE queue_id = %s AND state = 'READY' AND fairness_key IS NOT NULL",
        [ROUND, tenant.queue_id],
    )
    sql = "UPDATE orbit_queue SET has_fairness_keys = %s WHERE queue_id = %s"
    tenant.cursor.execute(sql, [bool(has_keys), tenant.queue_id])
    return tenant


def drain(place: Place, node: Node, scale: Scale) -> Iterator[Figure]:
    """Empty tasks per second on one worker with ten slots, with keys and, in the same round, without."""
    for mode, retry in RETRIES.items():
        tenants = {keys: Tenant(place, f"fair-drain-{mode}-{keys}", url=node.url) for keys in (0, 10, CUSTOMERS)}
        rates: dict[int, list[float]] = {keys: [] for keys in tenants}
        # Each ratio divides two noisy rates, so this takes more rounds than usual, one in each order.
        for order in permutations(tenants.items()):
            for keys, tenant in order:
                tasks = [{"fairness_key": f"customer:{number % keys}"} if keys else {} for number in range(scale.drain)]
                Client(tenant).submit_each([{**task, "retry": retry} for task in tasks])
                rates[keys].append(drain_queued(tenant, node, scale.drain, prefetch=None)[0])
        for keys in (10, CUSTOMERS):
            yield Figure(f"drain, {keys:,} keys, retry {mode}", "tasks/s", rates[keys], rates[0], "raw: no keys")


def flood(place: Place, node: Node, scale: Scale) -> Iterator[Figure]:
    """One customer has queued many slow tasks, while the others send short ones that need half of the slots.

    Two nodes have one worker each. A wait lasts from when a task was to be submitted until its handler starts.
    """
    with place.node(name="second-node") as second:
        for mode in RETRIES:
            yield from _flood_figures(Tenant(place, f"fair-flood-{mode}", url=node.url), second.url, scale, mode)


def _flood_figures(tenant: Tenant, second_url: str, scale: Scale, mode: str) -> Iterator[Figure]:
    flood_tasks, seconds = (2_000, 15) if scale is QUICK else (100_000, 60)
    payload = {"sent": 0, "seconds": FLOOD_TASK_SECONDS}
    Client(tenant).submit_many(flood_tasks, fairness_key="flood", payload=payload, retry=RETRIES[mode])
    name = f"{CUSTOMERS:,} customers and a flood of {flood_tasks:,}, retry {mode}"
    median, p99, slowest = (Figure(f"{name}, wait, {what}", "ms") for what in ("p50", "p99", "slowest"))
    busy = Figure(f"{name}, slots busy", "%")
    for number in range(ROUNDS):
        waits, busy_ratio = _flood_round(tenant, [tenant.url, second_url], seconds, mode, random.Random(SEED + number))
        for figure, rank in ((median, len(waits) // 2), (p99, len(waits) * 99 // 100), (slowest, -1)):
            figure.orbit.append(waits[rank])
        busy.orbit.append(100 * busy_ratio)
    yield from (median, p99, slowest, busy)


def _flood_round(
    tenant: Tenant, urls: list[str], seconds: int, mode: str, rng: random.Random
) -> tuple[list[float], float]:
    """Returns the sorted waits of the small tasks in milliseconds, and the part of the time that slots were busy."""
    slots = SLOTS_PER_NODE * len(urls)
    record = tenant.place.directory / uuid4().hex
    record.touch()
    with ExitStack() as workers:
        for url in urls:
            workers.enter_context(running_worker(tenant, record, concurrency=SLOTS_PER_NODE, prefetch=None, url=url))
        eventually(lambda: len(record.read_text().splitlines()) >= 2 * slots, timeout=60)
        begin = time.monotonic_ns()
        first, last = begin + WARM_UP_SECONDS * NS, begin + (WARM_UP_SECONDS + seconds) * NS
        gaps = (round(rng.expovariate(slots / 2 / SMALL_TASK_SECONDS) * NS) for _ in count())
        arrivals = [(at, rng.randrange(CUSTOMERS)) for at in takewhile(last.__gt__, accumulate(gaps, initial=begin))]
        _send([Client(tenant, url=url) for url in urls], arrivals, mode)
        eventually(lambda: sum(sent > 0 for sent, _ in _starts(record.read_text())) == len(arrivals), timeout=120)

    starts = _starts(record.read_text())
    waits = sorted((started - sent) / 1e6 for sent, started in starts if sent >= first)
    ends = ((started, started + (SMALL_TASK_SECONDS if sent else FLOOD_TASK_SECONDS) * NS) for sent, started in starts)
    busy_ns = sum(max(0, min(ended, last) - max(started, first)) for started, ended in ends)
    return waits, busy_ns / (slots * seconds * NS)


def _send(clients: list[Client], arrivals: list[tuple[int, int]], mode: str) -> None:
    """Submits the tasks that have arrived in small batches, as an outbox relay does, to each node in turn."""
    sent = 0
    for client in cycle(clients):
        now = time.monotonic_ns()
        due: list[dict[str, Any]] = [
            {"fairness_key": f"customer:{customer}", "payload": {"sent": at, "seconds": SMALL_TASK_SECONDS}}
            for at, customer in arrivals[sent : sent + 32]
            if at <= now
        ]
        client.submit_each([{**task, "retry": RETRIES[mode]} for task in due])
        sent += len(due)
        if sent == len(arrivals):
            return
        time.sleep(max(0, SEND_EVERY_SECONDS - (time.monotonic_ns() - now) / NS))


def _starts(record: str) -> list[tuple[int, int]]:
    """Returns when each task was sent (0 for the flood's) and when it started."""
    return [(int(sent), int(started)) for sent, started in map(str.split, record.splitlines())]
