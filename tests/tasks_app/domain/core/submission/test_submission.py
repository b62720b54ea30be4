"""Acceptance: what a receipt means, what a repeat gets, what is refused, and in which order."""

from contextlib import nullcontext
from dataclasses import replace
from typing import Any

import pytest

from tasks_app.domain.core.claims.claims import Offer
from tasks_app.domain.core.submission import registry, submission
from tasks_app.errors import (
    ApplicationFull,
    FailedPrecondition,
    IdempotencyConflict,
    InvalidArgument,
    NotFound,
    OrbitError,
    PayloadTooLarge,
    PermissionDenied,
    QueueFull,
    Unauthenticated,
)
from tasks_app.models import Operation
from tasks_app.runtime.hints import Hint, HintKind
from tasks_app.states import FINAL_STATES, Action, TaskState
from tests.support.in_turn import in_turn
from tests.tasks_app import factories as f
from tests.tasks_app.conftest import Points
from tests.tasks_app.factories import SAFE, Tenant, make_tenant

pytestmark = pytest.mark.main_job

DAY_MS = 86_400_000


# -- what a receipt means


def test_a_receipt_means_task_record_event_audit_entry_and_counters(tenant: Tenant):
    accepted = f.accept(tenant, key="order-1", priority=3, payload='{"n": 1.10}')
    receipt = accepted.receipt
    task = f.row(receipt.task_id)
    assert (task.state, task.priority, task.revision, task.payload) == (TaskState.READY, 3, 1, '{"n": 1.10}')
    assert (receipt.queue_id, receipt.revision, receipt.created_at, receipt.deduplicated) == (
        tenant.queue_id, "1", task.created_at, False
    )  # fmt: skip
    (record,) = f.rows_of("orbit_idempotency_record")
    assert (record.idempotency_key, record.task_id, record.operation) == ("order-1", task.task_id, "task.submit")
    (event,) = f.rows_of("orbit_event", "task_id = %s", [task.task_id])
    assert (event.type, event.revision, event.state, event.created_at) == ("ACCEPTED", 1, "READY", task.created_at)
    (entry,) = f.rows_of("orbit_audit_entry", "object_id = %s", [task.task_id])
    assert (entry.action, entry.actor, entry.namespace_id) == (
        "task.submit", tenant.credential_id, tenant.namespace_id
    )  # fmt: skip
    assert (f.queue_row(tenant.queue_id).unfinished, f.application_row(tenant).unfinished) == (1, 1)


def test_a_transaction_that_does_not_commit_leaves_nothing_and_notifies_nobody(
    tenant: Tenant, points: Points, told: list[Hint]
):
    f.submit(tenant)  # the handler's row exists
    told.clear()
    seen = f.snapshot()

    def crash() -> None:
        raise RuntimeError("power cut")

    points["accept.before_commit"] = crash
    with pytest.raises(RuntimeError, match="power cut"):
        f.submit(tenant)
    assert (f.snapshot(), told) == (seen, [])


def test_work_that_is_due_is_announced_after_the_commit(tenant: Tenant, told: list[Hint]):
    due = f.submit(tenant)
    f.submit(tenant, delay_ms=60_000)
    assert [(hint.kind, hint.task_id) for hint in told] == [(HintKind.WORK_ADDED, due)]


@in_turn("delay_ms", [None, 0, 1, 3650 * DAY_MS])
def test_a_task_that_is_due_is_ready_at_once_and_scheduled_otherwise(tenant: Tenant, delay_ms: int | None):
    task = f.row(f.submit(tenant, delay_ms=delay_ms))
    assert task.state is (TaskState.SCHEDULED if delay_ms else TaskState.READY)
    assert task.available_at - task.created_at == (delay_ms or 0) * 1000


# -- idempotency


def test_the_second_submission_with_the_same_key_gets_the_first_receipt_and_writes_nothing(tenant: Tenant):
    first = f.accept(tenant, key="k")
    with f.nothing_changes():
        second = f.accept(tenant, key="k")
        assert second.receipt == replace(first.receipt, deduplicated=True)
        assert second.task is None


@pytest.mark.parametrize("state", sorted(FINAL_STATES | {TaskState.RUNNING, TaskState.UNKNOWN}))
def test_whatever_became_of_the_task_its_key_gives_the_original_receipt(tenant: Tenant, state: TaskState):
    """Sidekiq 6890: a key always leads to a receipt that can be read."""
    task = f.row(f.in_state(tenant, state, key="k"))
    receipt = submission.Receipt(task.task_id, tenant.queue_id, task.created_at, deduplicated=True, revision="1")
    assert f.accept(tenant, key="k").receipt == receipt


def test_other_content_under_the_key_is_a_conflict_that_names_the_task_and_writes_nothing(tenant: Tenant):
    first = f.submit(tenant, key="k", payload='{"n": 1}')
    with f.refused(IdempotencyConflict) as refused:
        f.submit(tenant, key="k", payload='{"n": 1.0}')
    assert refused.value.details[0]["task_id"] == first


@in_turn(
    ("other", "refusal"),
    [
        ({"priority": 10, "expires_in_ms": 5, "delay_ms": 10}, InvalidArgument),
        ({"queue_id": "0" * 32}, NotFound),
        ({"expires_in_ms": 5, "delay_ms": 10}, IdempotencyConflict),
    ],
)
def test_other_content_under_the_key_is_refused_in_the_order_of_all_refusals(tenant: Tenant, other, refusal):
    """A fault of the request comes first, then its queue; a fault of time comes after the conflict."""
    f.submit(tenant, key="k")
    with pytest.raises(refusal):
        f.submit(tenant, key="k", **other)


def test_keys_of_namespaces_and_operations_are_spaces_of_their_own(tenant: Tenant):
    replayed = replace(f.submission_of(tenant, "k"), operation=Operation.TASK_REPLAY)
    ids = {f.submit(tenant, key="k"), f.submit(make_tenant(), key="k")}
    assert len(ids | {submission.accept(tenant.principal, replayed).receipt.task_id}) == 3


def test_keys_compare_byte_for_byte(tenant: Tenant):
    repeated = [f.accept(tenant, key=key).receipt.deduplicated for key in ("a", "A", "!", "~" * 128, "a")]
    assert repeated == [False, False, False, False, True]


# -- refusals write nothing


REFUSALS: dict[str, tuple[type[OrbitError], dict[str, Any]]] = {
    "priority above the range": (InvalidArgument, {"priority": 10}),
    "priority below the range": (InvalidArgument, {"priority": -1}),
    "empty handler": (InvalidArgument, {"handler": ""}),
    "delay beyond the horizon": (InvalidArgument, {"delay_ms": 3650 * DAY_MS + 1}),
    "deadline before the start": (InvalidArgument, {"delay_ms": 10, "expires_in_ms": 10}),
    "payload too large": (PayloadTooLarge, {"payload": '"' + "x" * 256 * 1024 + '"'}),
    "unknown queue": (NotFound, {"queue_id": "f" * 32}),
    "time too far ahead": (InvalidArgument, {"available_at": 2**62}),
}


@in_turn("reason", REFUSALS)
def test_what_is_refused_writes_nothing_and_its_key_stays_free(tenant: Tenant, reason: str):
    (error, fields), key = REFUSALS[reason], reason.replace(" ", "-")
    with f.refused(error):
        f.submit(tenant, key=key, **fields)
    assert f.accept(tenant, key=key).receipt.deduplicated is False


def test_a_queue_outside_the_scope_is_refused_even_for_a_receipt(tenant: Tenant):
    elsewhere = tenant.queue()
    confined = f.make_credential(tenant, queue_ids=[tenant.queue_id])
    f.submit(tenant, key="k", queue_id=elsewhere)
    for key in ("k", "new"):
        with pytest.raises(PermissionDenied):
            f.accept(tenant, key=key, queue_id=elsewhere, principal=confined)
    assert f.accept(tenant, principal=confined).receipt.queue_id == tenant.queue_id


def test_a_credential_without_the_action_is_refused(tenant: Tenant):
    reader = f.make_credential(tenant, actions=[Action.TASKS_READ])
    with pytest.raises(PermissionDenied):
        f.accept(tenant, principal=reader)


def test_the_credential_is_judged_again_in_the_transaction(tenant: Tenant):
    """What was read before is not believed: revoked since, the very next submit is refused, repeats included."""
    f.submit(tenant, key="k")
    f.revoke(tenant)
    for key in ("k", "new"):
        with pytest.raises(Unauthenticated):
            f.submit(tenant, key=key)


# -- quotas


def test_a_lowered_limit_takes_nothing_away_and_holds_for_new_ones(tenant: Tenant):
    f.submit_many(tenant, 3)
    f.change_queue(tenant, max_unfinished=1)
    assert f.queue_row(tenant.queue_id).unfinished == 3
    for offer in f.claim(tenant, limit=2).offers:
        f.start(tenant, offer)
        f.finish(offer)
    with pytest.raises(QueueFull):
        f.submit(tenant)


@pytest.mark.parametrize("state", sorted(FINAL_STATES | {TaskState.RUNNING, TaskState.UNKNOWN}))
def test_every_end_makes_room_and_what_runs_or_is_unknown_does_not(tenant: Tenant, state: TaskState):
    f.change_queue(tenant, max_unfinished=1)
    f.in_state(tenant, state)
    with nullcontext() if state in FINAL_STATES else pytest.raises(QueueFull):
        f.submit(tenant)


def test_the_limit_of_an_application_counts_all_its_queues_and_no_others(tenant: Tenant):
    f.set_quotas(tenant, max_unfinished=2)
    other_queue, other_tenant = tenant.queue(), make_tenant()
    f.submit(tenant)
    f.submit(tenant, queue_id=other_queue)
    f.submit(other_tenant)
    for queue_id in (tenant.queue_id, other_queue):
        with pytest.raises(ApplicationFull) as refused:
            f.submit(tenant, queue_id=queue_id)
        assert refused.value.retry_after_ms == 1000
    f.submit(other_tenant)


def test_a_full_queue_is_reported_before_a_full_application(tenant: Tenant):
    f.change_queue(tenant, max_unfinished=0)
    f.set_quotas(tenant, max_unfinished=0)
    with pytest.raises(QueueFull):
        f.submit(tenant)


# -- priority (STRICT: given > parent's > queue's default > namespace's default)


@pytest.mark.parametrize(
    ("given", "parent", "of_queue", "of_namespace", "resolved"),
    [
        (None, None, None, 0, 0),
        (None, None, None, -4, -4),
        (None, None, 3, -4, 3),
        (None, None, 0, -4, 0),
        (None, 7, 3, -4, 7),
        (None, -9, 3, -4, -9),
        (5, 7, 3, -4, 5),
        (0, 7, 3, -4, 0),
        (-9, None, None, 0, -9),
        (9, None, None, 0, 9),
    ],
)
def test_a_strict_priority_is_resolved_once_at_acceptance(database, given, parent, of_queue, of_namespace, resolved):
    tenant = make_tenant(policy="STRICT", default_priority=of_namespace, queue={"default_priority": of_queue})
    child_of = {} if parent is None else f.child_of(f.running(tenant, priority=parent))
    task_id = f.submit(tenant, priority=given, **child_of)
    assert (f.row(task_id).priority, f.row(task_id).tier) == (resolved, -resolved)
    f.change_queue(tenant, default_priority=8)
    assert f.row(task_id).priority == resolved, "frozen at acceptance"


@pytest.mark.parametrize(("given", "resolved"), [(None, 6), (0, 0), (9, 9)])
def test_a_child_in_an_aged_namespace_takes_its_parents_priority_unless_given(
    tenant: Tenant, given: int | None, resolved: int
):
    running = f.running(tenant, priority=6)
    task = f.row(f.submit(tenant, priority=given, **f.child_of(running)))
    assert (task.priority, task.tier, task.parent_task_id) == (resolved, 0, running.task.task_id)


# -- parents


def test_only_a_running_parent_under_its_current_token_has_children(tenant: Tenant):
    reserved = f.reserved(tenant, retry=SAFE)
    with pytest.raises(FailedPrecondition):
        f.submit_child(tenant, reserved)
    f.start(tenant, reserved)
    f.submit_child(tenant, reserved)
    f.finish(reserved)
    with pytest.raises(FailedPrecondition):
        f.submit_child(tenant, reserved)


def test_a_parent_that_was_superseded_is_refused(tenant: Tenant):
    old = f.running(tenant, retry=f.SAFE_AT_ONCE)
    f.lose(old)
    new = f.run_one(tenant)
    with pytest.raises(FailedPrecondition):
        f.submit_child(tenant, old)
    f.submit_child(tenant, new)


def test_a_parent_whose_lease_ran_out_is_refused_even_before_a_sweep_noticed(tenant: Tenant, running: Offer):
    f.expire_lease(running)
    with pytest.raises(FailedPrecondition):
        f.submit_child(tenant, running)


def test_a_parent_of_another_namespace_is_refused(tenant: Tenant):
    with pytest.raises(FailedPrecondition):
        f.submit_child(tenant, f.running(make_tenant()))


def test_the_parents_token_is_judged_after_the_receipt_and_is_no_part_of_the_content(tenant: Tenant, running: Offer):
    first = f.submit(tenant, key="child", **f.child_of(running))
    f.finish(running)
    stale = f.child_of(running) | {"parent_fencing_token": "99"}
    assert f.submit(tenant, key="child", **stale) == first


# -- resource keys at acceptance


def test_handlers_and_keys_are_made_once(tenant: Tenant):
    f.submit_many(tenant, 3, resource_key="k")
    registry._cache.clear()
    f.submit(tenant, resource_key="k")
    assert len(f.rows_of("orbit_handler")) == len(f.rows_of("orbit_resource_key")) == 1


def test_a_handler_is_known_by_name_and_version_byte_for_byte(tenant: Tenant):
    refs = {
        f.row(f.submit(tenant, handler=handler, handler_version=version)).handler_ref
        for handler in ("h", "H", "\u00e9", "e\u0301")
        for version in ("1", "1.0")
    }
    assert len(refs) == 8
