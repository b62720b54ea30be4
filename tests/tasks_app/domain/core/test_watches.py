"""Which endings Orbit lists for workers to follow up, for whom, and for how long."""

import pytest

from tasks_app import ids
from tasks_app.contract.limits import EndingKind
from tasks_app.contract.rulings import Report
from tasks_app.domain import retention
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.controls import replays
from tasks_app.domain.core.ledger import watches
from tasks_app.domain.core.ledger.watches import confirm, watch
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.retention.kind import US_PER_DAY
from tasks_app.domain.upkeep.erasure import erase_due
from tasks_app.models import Ending, Erasure, FailureWatch
from tasks_app.rules.submission_request import Debounce
from tasks_app.states import TaskState
from tests.support.domain.query_costs import BACKLOG, assert_not_more, work_of
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller

pytestmark = pytest.mark.each_engine


def listed(tenant, principal=None):
    failures = watch(principal or tenant.principal, EndingKind.FAILURE, [f.request(tenant).handler])
    return [failure.task_id for failure in failures]


def settlements(tenant):
    return watch(tenant.principal, EndingKind.SETTLEMENT, [f.request(tenant).handler])


def of_celery(tenant):
    return [(one.task_id, one.event_type, one.state) for one in watch(tenant.principal, EndingKind.CELERY)]


def settled(tenant, decision=Decision.SUCCEEDED, **fields):
    return f.reconcile(tenant, f.in_state(tenant, TaskState.UNKNOWN, **fields), decision)


def celery_task(tenant, state):
    """Returns the ID of a Celery task that has got to this state."""
    task_id = f.submit(tenant, handler="of_celery", handler_version="celery")
    if state is TaskState.CANCELED:
        f.cancel(tenant, task_id)
        return task_id
    offer = f.run_one(tenant, handlers=["of_celery"])
    f.lose(offer) if state is TaskState.UNKNOWN else f.finish(offer, Report[state.name])
    return task_id


def failed(tenant, **fields):
    return f.id_of(f.in_state(tenant, TaskState.FAILED, **fields))


def test_unsuccessful_ends_are_listed_from_the_watch_until_their_confirmation(tenant):
    failed(tenant)
    assert listed(tenant) == []
    ended = [f.id_of(f.in_state(tenant, TaskState(name))) for name in ("FAILED", "CANCELED", "EXPIRED")]
    f.in_state(tenant, TaskState.SUCCEEDED)
    f.in_state(tenant, TaskState.UNKNOWN)
    f.cancel(tenant, f.submit(tenant, handler="other"))
    f.step(workflow := f.running(tenant), "first")
    f.finish(workflow, Report.FAILED)
    for _ in range(2):
        f.submit(tenant, debounce=Debounce("k", 60_000, None))
    replays.replay(tenant.principal, ended[0], key="undone")
    replays.undo(tenant.principal, ended[0], actor=SYSTEM)
    assert listed(tenant) == [*ended, f.id_of(workflow)]

    confirm(tenant.principal, ended)

    assert [failure.pk for failure in Ending.objects.all()] == [f.id_of(workflow)]


def test_other_tenants_and_scopes_neither_see_nor_confirm_a_failure(tenant, strict_tenant):
    others = [strict_tenant.principal, f.make_credential(tenant, queue_ids=[f.make_queue(tenant)])]
    for principal in others:
        listed(tenant, principal)
    task_id = failed(tenant)

    for principal in others:
        assert listed(tenant, principal) == []
        confirm(principal, [task_id])

    assert listed(tenant) == [task_id]


def test_a_watch_lapses_unless_it_is_renewed(tenant):
    listed(tenant)
    FailureWatch.objects.update(expires_at=f.now())
    failed(tenant)

    assert listed(tenant) == []
    assert [failed(tenant)] == listed(tenant)


@pytest.mark.parametrize("end", ["confirmation", "lapse"])
def test_sensitive_arguments_wait_for_on_settled_for_more_than_a_day(tenant, end):
    def is_erased():
        Erasure.objects.update(due_at=f.now())
        erase_due()
        return not Erasure.objects.exists()

    settlements(tenant)
    settled(tenant, sensitive=True)
    f.execute("UPDATE orbit_event SET created_at = created_at - %s", [2 * 86_400 * f.SECOND])
    assert not is_erased()

    if end == "confirmation":
        confirm(tenant.principal, [one.ending_id for one in settlements(tenant)])
    else:
        FailureWatch.objects.update(settlements_expire_at=f.now())

    assert is_erased()


def test_a_watch_of_settlements_records_no_failure(tenant):
    settlements(tenant)
    failed(tenant)

    assert listed(tenant) == []
    assert [failed(tenant)] == listed(tenant)


def test_sensitive_arguments_are_kept_until_the_confirmation(tenant):
    def is_erased():
        Erasure.objects.update(due_at=f.now())
        erase_due()
        return f.row(task_id).erased_at is not None

    listed(tenant)
    task_id = failed(tenant, sensitive=True)
    f.set_columns(task_id, dismissed_at=f.now())
    assert not is_erased()

    confirm(tenant.principal, [task_id])

    assert is_erased()


def test_an_ending_is_pruned_with_its_task(tenant, monkeypatch):
    listed(tenant)
    failed(tenant)
    settled(tenant)
    celery_task(tenant, TaskState.SUCCEEDED)
    later = f.now() + 100 * US_PER_DAY
    monkeypatch.setattr("tasks_app.domain.retention.kind.database_now_us", lambda: later)

    for kind in retention.kinds():
        list(retention.run(kind))

    assert not Ending.objects.exists()


def test_a_worker_can_list_the_failures_behind_one_that_it_leaves_unconfirmed(tenant):
    listed(tenant)
    first, second = failed(tenant), failed(tenant)
    request = {"handlers": [f.request(tenant).handler], "after": first}

    answer = Caller.of(tenant).post("/v1/failures:watch", request).expect(200)

    assert answer.data["task_ids"] == [second]
    assert listed(tenant) == [first, second]


def test_a_settlement_needs_no_watch_and_is_confirmed_apart_from_its_failure(tenant):
    first = settled(tenant)
    listed(tenant)
    second = settled(tenant, Decision.FAILED)
    f.in_state(tenant, TaskState.SUCCEEDED)
    settled(tenant, Decision.RETRY)
    expected = [(first.task_id, "SUCCEEDED", first.revision), (second.task_id, "FAILED", second.revision)]
    assert [(one.task_id, one.state, one.revision) for one in settlements(tenant)] == expected
    assert watch(tenant.principal, EndingKind.SETTLEMENT, ["other"]) == []

    confirm(tenant.principal, [one.ending_id for one in settlements(tenant)])

    assert (settlements(tenant), listed(tenant)) == ([], [second.task_id])


def test_a_settlement_is_listed_for_thirty_days(tenant, monkeypatch):
    settled(tenant)
    counts = []
    for days in (29, 31):
        monkeypatch.setattr(watches, "database_now_us", lambda days=days: f.now() + days * US_PER_DAY)
        counts.append(len(settlements(tenant)))

    assert counts == [1, 0]


@pytest.mark.parametrize("is_cached", [True, False])
def test_each_change_of_an_ended_or_unknown_celery_task_is_listed(tenant, is_cached):
    states = (TaskState.SUCCEEDED, TaskState.FAILED, TaskState.CANCELED, TaskState.UNKNOWN)
    task_ids = [celery_task(tenant, state) for state in states]
    f.in_state(tenant, TaskState.SUCCEEDED)
    assert of_celery(tenant) == [(task_id, state, state) for task_id, state in zip(task_ids, states, strict=True)]
    assert [len(watch(tenant.principal, EndingKind.CELERY, [skipped])) for skipped in ("h", "of_celery")] == [4, 0]
    read = [one.ending_id for one in watch(tenant.principal, EndingKind.CELERY)]
    if not is_cached:
        watches._versions.clear()

    f.reconcile(tenant, task_ids[3], Decision.SUCCEEDED)
    replays.replay(tenant.principal, task_ids[1], key="again")
    confirm(tenant.principal, read)

    assert of_celery(tenant) == [(task_ids[3], "RECONCILED", "SUCCEEDED"), (task_ids[1], "REPLAYED", "FAILED")]


@pytest.mark.parametrize("kind", EndingKind)
@pytest.mark.parametrize("handler_count", [1, 2])
def test_a_page_costs_no_more_with_a_backlog(tenant, kind, handler_count):
    names = ["a", "b"][:handler_count]
    refs = [f.row(f.submit(tenant, handler=name)).handler_ref for name in names]
    f.submit(tenant, handler="skipped")
    handlers = ["skipped"] if kind is EndingKind.CELERY else names
    columns = {"namespace_id": tenant.principal.namespace_id, "queue_id": tenant.queue_id, "task_id": "0" * 32}
    columns |= {"kind": kind.value, "state": "FAILED", "revision": 1}
    columns["event_type"] = None if kind is EndingKind.FAILURE else "RECONCILED"

    def cost_after_adding(count):
        now = f.now()
        Ending.objects.bulk_create(
            Ending(ending_id=ids.new_id(now), handler_ref=refs[n % len(refs)], **columns) for n in range(count)
        )
        assert len(watch(tenant.principal, kind, handlers, limit=5)) == 5
        return work_of(lambda: watch(tenant.principal, kind, handlers, limit=5))

    alone = cost_after_adding(10)
    assert_not_more(cost_after_adding(BACKLOG), alone)


def test_the_routes_list_and_confirm_endings(tenant):
    first, second, caller = settled(tenant), settled(tenant), Caller.of(tenant)
    request = {"kind": "SETTLEMENT", "handlers": [f.request(tenant).handler]}
    one, other = caller.post("/v1/endings:watch", request).expect(200).data["items"]
    assert (one["task_id"], one["revision"], other["task_id"]) == (first.task_id, str(first.revision), second.task_id)
    assert caller.post("/v1/endings:watch", {**request, "after": one["ending_id"]}).data["items"] == [other]

    caller.post("/v1/endings:confirm", {"ending_ids": [other["ending_id"]]}).expect(200)

    assert caller.post("/v1/endings:watch", request).data["items"] == [one]


@pytest.mark.parametrize(
    ("request_body", "field"),
    [
        ({"kind": "SUCCESS"}, "kind"),
        ({"kind": "CELERY", "handlers": ["h"]}, "handlers"),
        ({"kind": "CELERY", "after": "0" * 32}, "after"),
        ({"kind": "FAILURE", "skipped_handlers": []}, "skipped_handlers"),
        ({"kind": "FAILURE", "handlers": [""]}, "handlers[0]"),
    ],
)
def test_an_invalid_watch_names_its_field(tenant, request_body, field):
    answer = Caller.of(tenant).post("/v1/endings:watch", request_body).expect(400)

    assert answer.error["details"][0]["field"] == field
