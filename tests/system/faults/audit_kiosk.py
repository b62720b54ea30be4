"""Compares the kiosk's orders with its outbox, with Orbit's tasks, and with the journal of what really ran."""

import itertools
import json
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from tests.system.faults.auditor import Database
from tests.system.faults.kiosk.kinds import ORDERED, PLAIN, RECALLED, SEQUENCES
from tests.system.faults.restarted.journal import Entry


class Evidence(NamedTuple):
    kinds: Mapping[int, str]  # of the committed orders, by number
    entries: Sequence[tuple[int, str, str]]  # each outbox entry's order, state and task
    states: Mapping[str, str]  # by task
    journal: Sequence[Entry]


def read_evidence(orbit: Database, project: Database, journal: Sequence[Entry]) -> Evidence:
    entries = [
        (json.loads(request)["payload"]["args"][0], state, task_id)
        for request, state, task_id in project.rows("SELECT request, state, task_id FROM orbit_outbox_outboxentry")
    ]
    kinds = dict(project.rows("SELECT number, kind FROM kiosk_order"))
    return Evidence(kinds, entries, dict(orbit.rows("SELECT task_id, state FROM orbit_task")), journal)


def audit_kiosk(evidence: Evidence) -> list[str]:
    return _each_order_has_one_task(evidence) + _tasks_ran_as_reported(evidence) + _sequences_kept_order(evidence)


def _each_order_has_one_task(evidence: Evidence) -> list[str]:
    kinds, entries, states, journal = evidence
    of_order = Counter(number for number, _, _ in entries)
    of_task = Counter(task_id for _, _, task_id in entries)
    seen = {*of_order, *(entry.work.number for entry in journal)}
    return [
        *(f"order {number} has {of_order[number]} entries" for number in kinds if of_order[number] != 1),
        *(f"order {number} was rolled back, but has a task" for number in seen - kinds.keys()),
        *(f"the entry of order {number} is {state}" for number, state, _ in entries if state != "SENT"),
        *(f"task {task_id} has {of_task[task_id]} entries" for task_id in states if of_task[task_id] != 1),
    ]


def _tasks_ran_as_reported(evidence: Evidence) -> list[str]:
    events = Counter((entry.event, entry.work.number) for entry in evidence.journal)
    faults = []
    for number, _, task_id in evidence.entries:
        kind, state = evidence.kinds.get(number), evidence.states.get(task_id)
        began, ended = events["began", number], events["ended", number]
        has_succeeded = state == "SUCCEEDED" and ended > 0
        if kind == RECALLED:
            is_right = state == "CANCELED" and not began
        elif kind == PLAIN:
            is_right = began <= 1 and (has_succeeded or state == "UNKNOWN")
        else:
            is_right = has_succeeded
        if not is_right:
            faults.append(f"{kind} order {number} is {state}, began {began} times and ended {ended} times")
    return faults


def _sequences_kept_order(evidence: Evidence) -> list[str]:
    """Only a task's first start and end count, because a frozen worker may go on with an attempt that it has lost."""
    first: dict[tuple[str, int], int] = {}
    for position, entry in enumerate(evidence.journal):
        first.setdefault((entry.event, entry.work.number), position)
    numbers = sorted(number for number, kind in evidence.kinds.items() if kind == ORDERED)
    never = len(evidence.journal)
    return [
        f"order {later} began before order {earlier} had ended"
        for sequence in range(SEQUENCES)
        for earlier, later in itertools.pairwise(number for number in numbers if number % SEQUENCES == sequence)
        if first.get(("began", later), never) < first.get(("ended", earlier), never)
    ]
