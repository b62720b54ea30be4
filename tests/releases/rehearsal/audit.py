"""Compares what the tasks did with what the orders were promised."""

import time
from collections import Counter

from tests.releases.programs.store import journal
from tests.releases.rehearsal.customers import Order, outcome_of, request
from tests.releases.rehearsal.site import Site

SETTLING_SECONDS_MAX = 120.0


def broken_promises(site: Site) -> list[str]:
    """Ends the traffic, lets the remaining tasks run, and describes each failed request and each wrong run."""
    site.customers.stop()
    site.release("export")
    orders = [Order(0, site.long_task_ids), *site.customers.orders]
    deadline = time.monotonic() + SETTLING_SECONDS_MAX
    unsettled = orders
    while unsettled and time.monotonic() < deadline:
        time.sleep(0.5)
        ended = _ended_runs(journal.read(site.folder))
        unsettled = [order for order in unsettled if _wrong_results(site, order, ended)]
    entries = journal.read(site.folder)
    ended = _ended_runs(entries)
    return [
        *site.customers.failures,
        *(finding for order in unsettled for finding in _wrong_results(site, order, ended)),
        *_wrong_counts(orders, entries, site.interrupted_exports),
        *_wrong_order(entries),
    ]


def _ended_runs(entries: list[journal.Entry]) -> set[tuple[str, int]]:
    return {(entry.task, entry.order) for entry in entries if entry.event == "ended"}


def _wrong_results(site: Site, order: Order, ended: set[tuple[str, int]]) -> list[str]:
    port = site.webs[0].port
    statuses = request(port, f"orders/{order.number}/results", **order.ids)
    findings = [f"{task} is {statuses[task]}" for task in order.ids if statuses[task] != outcome_of(task)]
    if "charge" in order.ids and request(port, f"orders/{order.number}/charges") != [order.ids["charge"]]:
        findings.append("its tag does not find the charge")
    if "ship" in order.ids and ("apologize", order.number) not in ended:
        findings.append("the failure got no call")
    return [f"order {order.number}: {finding}" for finding in findings]


def _wrong_counts(orders: list[Order], entries: list[journal.Entry], interrupted_exports: int) -> list[str]:
    counts = Counter((entry.event, entry.task, entry.order) for entry in entries)
    expected: Counter[tuple[str, str, int]] = Counter({("began", "export", 0): interrupted_exports})
    for order in orders:
        tasks = order.ids.keys() - {"remind"}
        if "ship" in tasks:
            tasks.add("apologize")
        expected.update((event, task, order.number) for task in tasks for event in ("began", "ended"))
    return [
        f"order {number}: {task} {event} {counts[event, task, number]} times, not {expected[event, task, number]}"
        for event, task, number in sorted((counts - expected) + (expected - counts))
    ]


def _wrong_order(entries: list[journal.Entry]) -> list[str]:
    events = [(entry.order, entry.event) for entry in entries if entry.task == "book"]
    return [] if events == sorted(events) else [f"the sequence ran out of order: {events}"]
