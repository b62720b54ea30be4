"""Debounced submits: only the last task of a burst runs."""

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from tasks_app.contract.retries import RetryPolicy
from tasks_app.contract.rulings import Report
from tasks_app.contract.start_times import OpenGroup, due_at
from tasks_app.databases import crash_points
from tasks_app.databases.transactions import run_transaction
from tasks_app.domain import retention
from tasks_app.domain.core.submission import submission
from tasks_app.domain.retention import pacing
from tasks_app.domain.upkeep import checks, row_checks
from tasks_app.domain.workflows import children
from tasks_app.domain.workflows.children import ParentWaker
from tasks_app.errors import ApplicationFull, IdempotencyConflict, InvalidArgument, PermissionDenied, QueueFull
from tasks_app.models import Burst, Wait
from tasks_app.rules.attempt_items import Answer
from tasks_app.rules.submission_request import Debounce
from tasks_app.runtime.hints import Hint, HintKind
from tasks_app.states import Action, Lane, TaskState
from tests.support.domain.debounce import MINUTE, debounced, ready, successors
from tests.support.domain.submissions import kind
from tests.support.in_turn import in_turn
from tests.tasks_app import factories as f
from tests.tasks_app.conftest import Points
from tests.tasks_app.factories import SAFE_AT_ONCE, SECOND, Tenant

CAPPED = Debounce("k", 60_000, max_wait_ms=100_000)
row_checks.register_checks()


def age_bursts(seconds: int) -> None:
    f.execute("UPDATE orbit_burst SET began_at = began_at - %s", [seconds * SECOND])


# -- when the task is due


@in_turn(
    ("max_wait_ms", "burst", "due"),
    [
        (None, None, 105),
        (5_000, None, 105),
        (None, OpenGroup("t", began_at=0, due_at=101 * SECOND), 105),
        (60_000, OpenGroup("t", began_at=50 * SECOND, due_at=101 * SECOND), 105),
        (60_000, OpenGroup("t", began_at=42 * SECOND, due_at=101 * SECOND), 102),
        (60_000, OpenGroup("t", began_at=10 * SECOND, due_at=70 * SECOND), 70),  # overdue: keeps its place
        (60_000, OpenGroup("t", began_at=10 * SECOND, due_at=15 * SECOND), 70),
        (5_000, OpenGroup("t", began_at=10 * SECOND, due_at=70 * SECOND), 70),  # a lower limit gains no place
        (5_000, OpenGroup("t", began_at=10 * SECOND, due_at=200 * SECOND), 100),
    ],
)
def test_a_task_is_due_after_its_wait_or_at_the_limit_of_its_burst(
    max_wait_ms: int | None, burst: OpenGroup | None, due: int
):
    assert due_at(Debounce("k", 5_000, max_wait_ms), 100 * SECOND, burst) == due * SECOND


def test_each_submit_waits_again_until_the_limit_that_the_first_one_set(tenant: Tenant):
    first = f.row(debounced(tenant, CAPPED))
    age_bursts(10)
    second = f.row(debounced(tenant, CAPPED))
    age_bursts(50)
    third = f.row(debounced(tenant, CAPPED))
    assert [task.available_at - task.created_at for task in (first, second)] == [60 * SECOND] * 2
    assert third.available_at == first.created_at - 60 * SECOND + 100 * SECOND
    assert third.state is TaskState.SCHEDULED


def test_an_overdue_burst_keeps_its_place_ahead_of_later_tasks(tenant: Tenant):
    f.due(ready(tenant, CAPPED), seconds_ago=20)
    age_bursts(120)
    later = f.submit(tenant)
    last = debounced(tenant, CAPPED)
    assert f.claim_ids(tenant, limit=3) == [last, later]


def test_the_deadline_must_be_after_the_time_at_which_the_task_is_really_due(tenant: Tenant):
    debounced(tenant, CAPPED)
    with f.refused(InvalidArgument, match="expires_in_ms"):
        debounced(tenant, CAPPED, expires_in_ms=50_000, key="same")
    age_bursts(90)
    task = f.row(debounced(tenant, CAPPED, expires_in_ms=50_000, key="same"))
    assert task.available_at < task.deadline_at


# -- what is replaced


def test_only_the_last_task_of_a_burst_runs(tenant: Tenant):
    first, second = debounced(tenant, payload="1"), debounced(tenant, payload="2")
    last = ready(tenant, payload="3")
    assert successors(first, second, last) == [second, last, None]
    assert f.claim_ids(tenant, limit=3) == [last]


def test_a_replaced_task_is_canceled_with_an_event_and_an_audit_entry_and_is_no_dead_letter(tenant: Tenant):
    old, new = debounced(tenant), debounced(tenant)
    task = f.row(old)
    assert (task.state, task.attention, task.error) == (TaskState.CANCELED, None, None)
    assert task.finished_at == f.row(new).created_at
    (event,) = f.rows_of("orbit_event", "task_id = %s AND type = 'CANCELED'", [old])
    (entry,) = f.rows_of("orbit_audit_entry", "object_id = %s AND action = 'task.superseded'", [old])
    assert event.data == entry.data == f'{{"superseded_by":"{new}"}}'
    assert (entry.actor, entry.revision_before, entry.revision_after) == (tenant.credential_id, 1, 2)


def test_a_burst_has_one_queue_handler_and_key_and_any_version(tenant: Tenant):
    first = debounced(tenant)
    others = [
        debounced(tenant, queue_id=tenant.queue()),
        debounced(tenant, handler="other"),
        debounced(tenant, Debounce("K", 60_000)),
        debounced(tenant, Debounce("ｋ", 60_000)),
        debounced(f.make_tenant()),
        f.submit(tenant),
    ]
    last = debounced(tenant, Debounce("k", 5_000), handler_version="2", payload_version="2")
    assert successors(first, *others) == [last] + [None] * len(others)


def test_a_reserved_task_is_replaced_and_its_worker_is_told(tenant: Tenant, told: list[Hint]):
    old = ready(tenant, resource_key="r")
    offer = f.claim_one(tenant)
    waiter = f.submit(tenant, resource_key="r")
    new = debounced(tenant, resource_key="r")
    assert successors(old) == [new]
    revoked = [(hint.session_id, hint.attempt_id) for hint in told if hint.kind is HintKind.ATTEMPT_REVOKED]
    assert revoked == [(tenant.session_id, offer.task.attempt_id)]
    assert f.start(tenant, offer).answer is not Answer.STARTED
    assert f.claim_ids(tenant) == [waiter]


def test_a_task_that_was_released_without_a_start_is_replaced(tenant: Tenant):
    old = ready(tenant)
    f.release(f.claim_one(tenant))
    new = debounced(tenant)
    assert successors(old) == [new]


def test_an_overdue_replacement_takes_over_the_resource_key_and_has_its_own_fairness_key(tenant: Tenant):
    ready(tenant, CAPPED, resource_key="r", fairness_key="a")
    age_bursts(120)
    new = debounced(tenant, CAPPED, resource_key="r", fairness_key="b")
    assert (f.row(new).lane, f.row(new).fairness_key) == (Lane.KEYED, "b")
    assert f.claim_ids(tenant, limit=2) == [new]


@pytest.mark.parametrize("since", ["running", "ready again", "backing off", "waiting", "succeeded"])
def test_a_task_that_has_started_is_kept_and_the_next_submit_begins_a_new_burst(tenant: Tenant, since: str):
    retry = RetryPolicy.safe(initial_backoff_ms=60_000) if since == "backing off" else SAFE_AT_ONCE
    old = ready(tenant, CAPPED, retry=retry)
    offer = f.run_one(tenant)
    if since == "waiting":
        f.wait(offer, "go")
    elif since != "running":
        f.finish(offer, Report.SUCCEEDED if since == "succeeded" else Report.FAILED)
    before = f.row(old)
    age_bursts(90)
    second, third = debounced(tenant, CAPPED), debounced(tenant, CAPPED)
    assert f.row(old) == before
    assert successors(second) == [third]
    assert f.row(second).available_at == f.row(second).created_at + 60 * SECOND
    assert [burst.began_at for burst in f.rows_of("orbit_burst")] == [f.row(second).created_at]


def test_a_cancel_ends_the_burst(tenant: Tenant):
    canceled = debounced(tenant)
    f.cancel(tenant, canceled)
    waiting = debounced(tenant)
    last = debounced(tenant)
    assert successors(canceled, waiting) == [None, last]


def test_a_parent_is_woken_when_its_last_child_is_replaced_by_a_task_of_another(tenant: Tenant):
    parent = f.running(tenant, retry=SAFE_AT_ONCE)
    child = debounced(tenant, **f.child_of(parent))
    assert f.wait(parent, children=True).state is TaskState.SCHEDULED
    new = debounced(tenant)
    ParentWaker().step()
    assert f.state(parent) is TaskState.READY
    assert (f.state(child), successors(child)) == (TaskState.CANCELED, [new])


def test_a_parent_waits_for_the_last_of_its_own_burst(tenant: Tenant):
    parent = f.running(tenant, retry=SAFE_AT_ONCE)
    _, last = debounced(tenant, **f.child_of(parent)), debounced(tenant, **f.child_of(parent))
    assert f.wait(parent, children=True).state is TaskState.SCHEDULED
    assert Wait.objects.get(task_id=f.id_of(parent)).child_id == last
    assert children.count_unfinished(f.id_of(parent)).cancelable == 1


def test_a_credential_needs_only_the_right_to_submit_to_the_queue(tenant: Tenant):
    old = debounced(tenant)
    elsewhere = f.make_credential(tenant, queue_ids=[tenant.queue()])
    with f.refused(PermissionDenied):
        debounced(tenant, principal=elsewhere)
    new = debounced(tenant, principal=f.make_credential(tenant, actions=[Action.TASKS_SUBMIT]))
    assert successors(old) == [new]


# -- repeats and failures


def test_a_repeated_submit_gets_its_own_receipt_and_replaces_nothing(tenant: Tenant):
    first, second = debounced(tenant, key="1"), debounced(tenant, key="2")
    with f.nothing_changes():
        assert [debounced(tenant, key="1"), debounced(tenant, key="2")] == [first, second]
    third = debounced(tenant)
    assert successors(first, second) == [second, third]


def test_every_member_of_debounce_is_part_of_the_content(tenant: Tenant):
    debounced(tenant, key="1")
    for other in (None, Debounce("other", 60_000), Debounce("k", 1), CAPPED):
        with f.refused(IdempotencyConflict):
            f.submit(tenant, key="1", debounce=other)


def test_a_crash_before_the_commit_replaces_nothing(tenant: Tenant, points: Points):
    def crash() -> None:
        raise crash_points.FaultInjected

    old = debounced(tenant)
    points.once("accept.before_commit", crash)
    with f.refused(crash_points.FaultInjected):
        debounced(tenant, key="k")
    new = debounced(tenant, key="k")
    assert successors(old) == [new]


def test_a_submit_without_debounce_does_not_read_bursts(tenant: Tenant):
    debounced(tenant)
    with CaptureQueriesContext(connection) as captured:
        f.submit(tenant)
    statements = " ".join(query["sql"] for query in captured)
    assert "orbit_task" in statements and "orbit_burst" not in statements


# -- quotas


@pytest.mark.parametrize("limit", [1, 0], ids=["full", "over its limit"])
@pytest.mark.parametrize("error", [QueueFull, ApplicationFull])
def test_replacing_needs_no_room_but_a_new_burst_does(tenant: Tenant, error: type[Exception], limit: int):
    old = debounced(tenant)
    (f.change_queue if error is QueueFull else f.set_quotas)(tenant, max_unfinished=limit)
    new = debounced(tenant)
    assert successors(old) == [new]
    with f.refused(error):
        debounced(tenant, Debounce("other", 1))
    assert Burst.objects.count() == 1


def test_a_full_queue_refuses_the_submit_after_a_start(tenant: Tenant):
    f.change_queue(tenant, max_unfinished=1)
    ready(tenant)
    f.run_one(tenant)
    with f.refused(QueueFull):
        debounced(tenant)


# -- several submits in one transaction


def test_items_of_one_transaction_replace_each_other_in_order(tenant: Tenant):
    before = debounced(tenant)
    mine, other = {"debounce": MINUTE}, {"debounce": Debounce("other", 60_000)}
    a1, b1, plain, a2, b2, a3 = f.submit_together(tenant, mine, other, {"resource_key": "r"}, mine, other, mine)
    assert successors(before, a1, a2, a3, b1, b2) == [a1, a2, a3, None, b2, None]
    assert f.events_of(a1) == ["ACCEPTED", "CANCELED"]
    assert f.claim_ids(tenant, limit=6) == [plain]
    after = debounced(tenant)
    assert successors(a3) == [after]


def test_a_burst_in_one_transaction_takes_one_place_and_skips_refused_items(tenant: Tenant):
    f.change_queue(tenant, max_unfinished=1)
    items = [{}, {}, {"priority": 99}, {}, {"debounce": None}]
    outcomes = submission.accept_some(
        tenant.principal, [f.submission_of(tenant, **{"debounce": MINUTE, **item}) for item in items]
    )
    assert list(map(kind, outcomes)) == ["new", "new", "InvalidArgument", "new"]
    first, second, last = (outcomes[index].receipt.task_id for index in (0, 1, 3))
    assert successors(first, second, last) == [second, last, None]


# -- retention and checks


def bursts_kind() -> retention.Kind:
    return next(one for one in retention.kinds() if one.name == "bursts")


def test_retention_removes_the_bursts_whose_task_succeeded_or_is_gone(tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(pacing, "FIRST_READ_ROWS", 2)
    for number in range(3):
        ready(tenant, Debounce(f"k{number}", 60_000))
    for offer in f.run_all(tenant, 3):
        f.finish(offer)
    waiting = debounced(tenant)
    Burst.objects.create(burst_id="f" * 32, task_id="0" * 32, began_at=0)
    assert sum(batch.rows for batch in retention.run(bursts_kind())) == 4
    assert [burst.task_id for burst in Burst.objects.all()] == [waiting]


def test_retention_keeps_a_row_that_a_new_burst_has_taken_since_it_was_found(tenant: Tenant):
    ready(tenant)
    f.finish(*f.run_all(tenant, 1))
    found = list(Burst.objects.values_list("pk", flat=True))
    debounced(tenant)
    assert run_transaction(lambda tx: bursts_kind().delete(tx, found, tx.now_us)) == 0


def test_the_check_finds_a_replaced_task_that_can_run_and_an_unrelated_successor(tenant: Tenant):
    old, new = debounced(tenant), debounced(tenant, handler_version="2")
    assert list(checks.run_check("debounce")) == []
    unrelated = f.submit(tenant, handler="other")
    f.set_columns(new, superseded_by=old)
    f.set_columns(old, superseded_by=unrelated)
    assert {finding.object_id: finding.text for finding in checks.run_check("debounce")} == {
        f"task {old}": f"was replaced by {unrelated}, which has another queue or handler",
        f"task {new}": f"was replaced by {old}, but is SCHEDULED and was started 0 times",
    }


def test_a_task_whose_start_is_undone_after_the_next_submit_runs_as_well(tenant: Tenant):
    first = ready(tenant, retry=f.SAFE)
    started = f.claim_one(tenant, starter=f.starter(tenant))
    second = debounced(tenant)
    f.release(started, unsent=True)
    third = debounced(tenant)
    assert successors(first, second, third) == [None, third, None]
    assert f.claim_ids(tenant) == [first]
