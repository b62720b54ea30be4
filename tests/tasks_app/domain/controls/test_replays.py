"""Replay one, replay many, dismiss."""

import itertools
import json
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from tasks_app.contract.rulings import Report
from tasks_app.domain.audit import SYSTEM, Actor
from tasks_app.domain.controls import bulk_actions, bulk_replay, replays
from tasks_app.domain.controls.bulk_replay import ReplayCriteria, ReplayedItem
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.tenants.credentials import operator_of
from tasks_app.errors import (
    AlreadyExists,
    FailedPrecondition,
    NotFound,
    OrbitError,
    PermissionDenied,
    Unauthenticated,
)
from tasks_app.models import ActorKind
from tasks_app.states import TaskState
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import together
from tests.tasks_app.factories import SAFE_AT_ONCE, Tenant, finish, row, rows_of, run_one, submit


def failed(tenant: Tenant, **fields: Any) -> str:
    """A dead letter."""
    return f.id_of(f.in_state(tenant, TaskState.FAILED, **fields))


def expired(tenant: Tenant) -> str:
    task_id = submit(tenant, expires_in_ms=60_000)
    accepted_at = f.now() - 61_000_000
    f.set_columns(task_id, created_at=accepted_at, available_at=accepted_at, deadline_at=accepted_at + 60_000_000)
    f.sweep()
    return task_id


def canceled(tenant: Tenant) -> str:
    return f.in_state(tenant, TaskState.CANCELED)


def replay(tenant: Tenant, source_id: str, *, key: str = "again", **more: Any) -> str:
    """The id of the new task."""
    return replays.replay(more.pop("principal", tenant.principal), source_id, key=key, **more).task_id


def refusal(act: Callable[[], Any], kind: type[OrbitError]) -> OrbitError:
    with f.refused(kind) as refused:
        act()
    return refused.value


# -- one


@pytest.mark.parametrize("ended", [failed, expired, canceled])
def test_a_task_that_ended_without_success_is_submitted_again(tenant: Tenant, ended: Callable[[Tenant], str]) -> None:
    source_id = ended(tenant)
    before = row(source_id)

    replayed = replays.replay(tenant.principal, source_id, key="again")

    new_id = replayed.task_id
    assert not replayed.deduplicated
    new, old = row(new_id), row(source_id)
    assert (new.state, new.revision, new.attempts, new.replayed_from) == (TaskState.READY, 1, 0, source_id)
    assert (old.state, old.replayed_as, old.revision) == (before.state, new_id, before.revision + 1)
    assert old.attention is None, "it left the dead letters"
    assert f.events_of(source_id)[-1] == "REPLAYED"
    assert f.events_of(new_id) == ["ACCEPTED"]


def test_the_new_task_asks_for_what_the_old_one_asked_for(tenant: Tenant) -> None:
    source_id = failed(
        tenant,
        payload='{"n": 9007199254740993, "f": 1.10}',
        payload_version="7",
        priority=4,
        resource_key="k",
        attempt_timeout_ms=5000,
        expires_in_ms=90_000,
        retry=SAFE_AT_ONCE,
    )
    new, old = row(replay(tenant, source_id)), row(source_id)
    same = (
        "queue_id", "handler_ref", "payload", "payload_version", "priority", "resource_ref", "attempt_timeout_ms",
        "retry_mode", "max_attempts", "initial_backoff_ms", "max_backoff_ms", "multiplier",
    )  # fmt: skip
    assert {name: getattr(new, name) for name in same} == {name: getattr(old, name) for name in same}
    assert new.deadline_at == new.created_at + 90_000_000, "the deadline is counted from the new acceptance"


def test_priority_is_kept_in_a_strict_namespace_whose_default_is_another(database: None) -> None:
    tenant = f.make_tenant(policy="STRICT", default_priority=5)
    assert row(replay(tenant, failed(tenant, priority=-3))).priority == -3


def test_an_attempt_that_an_operator_added_is_not_asked_for_again(tenant: Tenant) -> None:
    """NEVER means one start; after a RETRY decision the row says two, which no submit may ask for."""
    task_id = f.id_of(f.in_state(tenant, TaskState.UNKNOWN))
    f.reconcile(tenant, task_id, Decision.RETRY)
    finish(run_one(tenant), Report.FAILED)
    assert row(task_id).max_attempts == 2
    assert row(replay(tenant, task_id)).max_attempts == 1


def test_omitted_and_zero_delay_are_the_same_content(tenant: Tenant) -> None:
    source_id = failed(tenant)
    assert replay(tenant, source_id, delay_ms=0) == replay(tenant, source_id)


def test_a_replay_that_failed_can_be_replayed_itself(tenant: Tenant) -> None:
    source_id = failed(tenant)
    second = replay(tenant, source_id)
    finish(run_one(tenant), Report.FAILED)
    third = replay(tenant, second, key="once more")
    assert row(third).replayed_from == second and row(source_id).replayed_as == second


def test_receipt_outlives_the_old_task(tenant: Tenant) -> None:
    source_id = failed(tenant)
    new_id = replay(tenant, source_id)
    prune(source_id)
    assert replay(tenant, source_id) == new_id
    refusal(lambda: replay(tenant, source_id, key="another"), NotFound)


def prune(task_id: str) -> None:
    for table in ("orbit_task", "orbit_attempt", "orbit_event", "orbit_idempotency_record"):
        f.execute(f"DELETE FROM {table} WHERE task_id = %s", [task_id])


@pytest.mark.parametrize("state", [TaskState.READY, TaskState.RUNNING, TaskState.UNKNOWN, TaskState.SUCCEEDED])
def test_other_states_cannot_be_replayed(tenant: Tenant, state: TaskState) -> None:
    task_id = f.id_of(f.in_state(tenant, state))
    assert refusal(lambda: replay(tenant, task_id), FailedPrecondition).details[0]["state"] == state


def test_permissions_are_checked_in_the_transaction(tenant: Tenant) -> None:
    source_id = failed(tenant)
    reader = f.make_credential(tenant, actions=["tasks:submit", "tasks:read"])
    refusal(lambda: replay(tenant, source_id, principal=reader), PermissionDenied)
    f.revoke(tenant)
    refusal(lambda: replay(tenant, source_id), Unauthenticated)


def test_replayed_before_is_said_even_when_the_queue_is_full(tenant: Tenant) -> None:
    source_id = failed(tenant)
    replay(tenant, source_id)
    f.change_queue(tenant, max_unfinished=0)
    refusal(lambda: replay(tenant, source_id, key="another"), AlreadyExists)
    assert replay(tenant, source_id)


def test_an_operator_replays_without_a_credential(tenant: Tenant) -> None:
    source_id = failed(tenant)
    f.revoke(tenant)
    user = Actor(ActorKind.USER, "ada")
    new_id = replay(tenant, source_id, principal=operator_of(tenant.namespace_id), actor=user)
    entries = rows_of("orbit_audit_entry", "object_id IN (%s, %s) AND actor = 'ada'", [source_id, new_id])
    assert {(entry.object_id, entry.action) for entry in entries} == {
        (source_id, "task.replayed"),
        (new_id, "task.replay"),
    }


def test_many_keys_at_once_make_one_task_and_name_it(tenant: Tenant) -> None:
    source_id = failed(tenant)
    answers = together([lambda n=n: replay(tenant, source_id, key=f"key-{n}") for n in range(6)])
    (new,) = rows_of("orbit_task", "replayed_from = %s", [source_id])
    assert answers.count(new.task_id) == 1
    others = [answer for answer in answers if answer != new.task_id]
    assert all(isinstance(error, AlreadyExists) and error.details[0]["task_id"] == new.task_id for error in others)


# -- many


def replay_many(tenant: Tenant, *, key: str = "all", stop_after: int = 500, **order: Any) -> list[ReplayedItem]:
    asked, wanted = itertools.count(), ReplayCriteria(tenant.queue_id, **order)
    return bulk_replay.replay_many(tenant.principal, wanted, key=key, is_over=lambda: next(asked) >= stop_after)


def verdicts(items: list[ReplayedItem]) -> list[str]:
    return [item.result.verdict.value for item in items]


def test_replays_the_dead_letters_of_a_queue_oldest_first(tenant: Tenant) -> None:
    dead = [failed(tenant, priority=n) for n in range(3)]
    submit(tenant)
    canceled(tenant)
    finish(run_one(tenant))
    other = tenant.queue()
    submit(tenant, queue_id=other)
    finish(run_one(tenant, queue_ids=[other]), Report.FAILED)

    items = replay_many(tenant)

    assert [item.source_task_id for item in items] == dead
    assert verdicts(items) == ["ACCEPTED"] * 3
    for item, source_id in zip(items, dead, strict=True):
        assert item.result.receipt is not None
        new = row(item.result.receipt.task_id)
        assert (new.replayed_from, new.priority) == (source_id, row(source_id).priority)
    (entry,) = rows_of("orbit_audit_entry", "action = 'tasks.replay' AND object_type = 'queue'")
    assert json.loads(entry.data)["selected"] == 3


def test_replayed_and_dismissed_ones_are_not_selected(tenant: Tenant) -> None:
    replayed, dismissed, left = failed(tenant), failed(tenant), failed(tenant)
    replay(tenant, replayed)
    dismiss(tenant, dismissed)
    assert [item.source_task_id for item in replay_many(tenant)] == [left]
    both = frozenset({TaskState.FAILED, TaskState.CANCELED})
    assert replay_many(tenant, key="both", states=both) == []


def test_time_up_leaves_the_rest_not_attempted_and_the_same_key_continues(tenant: Tenant) -> None:
    dead = [failed(tenant) for _ in range(3)]
    first = replay_many(tenant, stop_after=1)
    assert verdicts(first) == ["ACCEPTED", "NOT_ATTEMPTED", "NOT_ATTEMPTED"]
    assert [item.source_task_id for item in first] == dead
    prune(dead[0])  # its receipt outlives it
    again = replay_many(tenant)
    assert (verdicts(again), again[0].result.receipt.task_id) == (["ACCEPTED"] * 3, first[0].result.receipt.task_id)
    assert len(rows_of("orbit_task", "replayed_from IS NOT NULL")) == 3


def test_one_replayed_by_another_hand_is_refused_and_does_not_stop_the_others(tenant: Tenant) -> None:
    dead = [failed(tenant) for _ in range(3)]
    replay_many(tenant, stop_after=0)
    new_id = replay(tenant, dead[1])
    items = replay_many(tenant)
    assert verdicts(items) == ["ACCEPTED", "REJECTED", "ACCEPTED"]
    assert isinstance(items[1].result.error, AlreadyExists)
    assert items[1].result.error.details[0]["task_id"] == new_id


def test_a_credential_revoked_midway_ends_it(tenant: Tenant, points: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk_actions, "TRANSACTION_TASKS_MAX", 2)
    [failed(tenant) for _ in range(4)]
    points.once("accept.committed", lambda: f.revoke(tenant))
    items = replay_many(tenant)
    assert verdicts(items) == ["ACCEPTED", "ACCEPTED", "REJECTED", "NOT_ATTEMPTED"]
    assert isinstance(items[2].result.error, Unauthenticated)


def test_a_callers_key_is_never_an_items_key(tenant: Tenant) -> None:
    """Both are in the space `tasks.replay`; only printable ASCII without blanks can be sent."""
    failed(tenant)
    replay_many(tenant)
    keys = [record.idempotency_key for record in rows_of("orbit_idempotency_record", "operation = 'tasks.replay'")]
    assert sorted(" " in key for key in keys) == [False, True]
    assert max(map(len, keys)) <= 128


def test_one_key_twice_at_once_freezes_one_selection(tenant: Tenant) -> None:
    dead = [failed(tenant) for _ in range(4)]
    answers = together([lambda: replay_many(tenant)] * 3)
    for items in answers:
        assert [item.source_task_id for item in items] == dead
        assert verdicts(items) == ["ACCEPTED"] * 4
    assert len(rows_of("orbit_task", "replayed_from IS NOT NULL")) == 4


# -- dismiss


def dismiss(tenant: Tenant, task_id: str, *, revision: int | None = None) -> None:
    seen = row(task_id).revision if revision is None else revision
    replays.dismiss(tenant.principal, task_id, revision=seen, reason="not needed", actor=SYSTEM)


def test_a_dismissed_task_can_still_be_replayed(tenant: Tenant) -> None:
    task_id = failed(tenant)
    dismiss(tenant, task_id)
    assert row(replay(tenant, task_id)).replayed_from == task_id


@pytest.mark.parametrize("ended", [submit, expired, canceled])
def test_only_failed_tasks_can_be_dismissed(tenant: Tenant, ended: Callable[[Tenant], str]) -> None:
    task_id = ended(tenant)
    refusal(lambda: dismiss(tenant, task_id, revision=99), FailedPrecondition)


def test_a_replayed_task_is_no_dead_letter(tenant: Tenant) -> None:
    task_id = failed(tenant)
    replay(tenant, task_id)
    refusal(lambda: dismiss(tenant, task_id), FailedPrecondition)


# -- taken back


def test_a_replay_is_taken_back_until_the_new_task_starts(tenant: Tenant):
    source = failed(tenant)
    first = replays.replay(tenant.principal, source, key="one", delay_ms=10_000, actor=SYSTEM).task_id
    replays.undo(tenant.principal, source, actor=SYSTEM)
    assert (row(first).state, row(source).replayed_as, row(source).attention) == ("CANCELED", None, "DEAD")
    with pytest.raises(FailedPrecondition):
        replays.undo(tenant.principal, source, actor=SYSTEM)
    second = replays.replay(tenant.principal, source, key="two", actor=SYSTEM).task_id
    run_one(tenant)
    with f.refused(FailedPrecondition, match="has started"):
        replays.undo(tenant.principal, source, actor=SYSTEM)
    assert row(source).replayed_as == second


def test_a_replay_retries_only_on_request_like_its_source(tenant: Tenant) -> None:
    new = row(replay(tenant, failed(tenant, retry=replace(SAFE_AT_ONCE, mode="ON_REQUEST"))))

    assert (new.retry_mode, new.retry_on_request, new.max_attempts) == ("NEVER", True, 5)
