"""The auditor of bursts accepts a sound run, and reports each way in which the newest call can fail to win."""

import pytest

from tests.system.faults.audit_bursts import Debounced, audit_debounced

MS = 1000


def ran(task_id: str, accepted_ms: int, *, started_ms: int | None = None, **changes) -> Debounced:
    due_at = (accepted_ms + 400) * MS
    started_at = due_at if started_ms is None else started_ms * MS
    task = Debounced(
        *(task_id, ("queue", 1, "key"), {"wait_ms": 400}, False, "SUCCEEDED", 1, None),
        *(accepted_ms * MS, due_at, started_at, started_at + MS, started_at, started_at),
    )
    return task._replace(**changes)


def replaced(task_id: str, accepted_ms: int, by: str, at_ms: int, **changes) -> Debounced:
    never_ran = dict.fromkeys(("started_at", "first_marked_running_at", "last_started_at")) | {"attempts": 0}
    ending = {"state": "CANCELED", "superseded_by": by, "finished_at": at_ms * MS}
    return ran(task_id, accepted_ms, **(never_ran | ending | changes))


def from_outbox(*tasks: Debounced) -> list[Debounced]:
    return [task._replace(is_from_outbox=True) for task in tasks]


def faults(tasks: list[Debounced]) -> list[str]:
    return audit_debounced({task.task_id: task for task in tasks}, history=[]).faults


@pytest.mark.parametrize(
    "tasks",
    [
        [replaced("a", 0, "b", 100), ran("b", 100), ran("c", 1000)],
        from_outbox(ran("a", 0), replaced("late", 100, "a", 100)),
        # Two late calls are accepted in their successor's transaction, and have lower IDs.
        from_outbox(replaced("a", 0, "z", 100), ran("z", 100), *(replaced(late, 100, "z", 100) for late in "bc")),
        from_outbox(ran("held", 0, started_ms=10_000, available_at=10_000 * MS)),
    ],
)
def test_a_sound_run_passes(tasks: list[Debounced]) -> None:
    assert faults(tasks) == []


@pytest.mark.parametrize(
    ("tasks", "finding"),
    [
        ([ran("a", 0), ran("b", 100)], "b did not replace a"),
        (from_outbox(ran("a", 0), ran("b", 100)), "b did not replace a"),
        ([ran("a", 0), replaced("b", 100, "a", 100)], "b was replaced by the older a"),
        ([replaced("a", 0, "b", 100), replaced("b", 100, "a", 100)], "no task of its burst remained"),
        ([replaced("a", 0, "missing", 100)], "no task of its burst remained"),
        ([replaced("a", 0, "b", 100), ran("b", 100, burst=("queue", 1, "other"))], "which is not of its burst"),
        ([replaced("a", 0, "b", 100, attempts=1), ran("b", 100)], "a was replaced, but has started"),
        ([ran("a", 0, attempts=2, last_started_at=2000 * MS), ran("b", 1000)], "a ran after the newer b"),
        ([ran("a", 0, started_ms=100)], "300 ms before its burst was due"),
        ([ran("a", 0, started_ms=900, available_at=900 * MS)], "500 ms after its burst"),
        (from_outbox(ran("a", 0, started_ms=11_000, available_at=11_000 * MS)), "after its burst"),
    ],
)
def test_a_broken_promise_is_reported(tasks: list[Debounced], finding: str) -> None:
    assert any(finding in fault for fault in faults(tasks))
