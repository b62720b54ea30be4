"""Plans: definitions, versions, activation, pause, trigger, firings."""

import sys
from collections.abc import Callable
from typing import Any

import pytest

from tasks_app import errors
from tasks_app.databases.transactions import Tx
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.plans import firing as plan_firing
from tasks_app.domain.plans import plans
from tasks_app.domain.plans.firing import fire_due, trigger
from tasks_app.domain.plans.plans import Block, BlockReason, PlanView
from tasks_app.domain.tenants.applications import set_namespace_limits
from tasks_app.instants import format_rfc3339, from_datetime, to_datetime
from tasks_app.models import Plan, PlanFiring
from tasks_app.observability import telemetry
from tasks_app.runtime.overload import Load
from tasks_app.states import TaskState
from tests.support.domain.plans import MINUTE, come_due, definition, make, tasks_of
from tests.support.waiting import eventually
from tests.tasks_app import factories
from tests.tasks_app.concurrency import Actor, await_lock_wait, beside, holding, together
from tests.tasks_app.factories import SECOND, Tenant, make_credential, make_tenant, now, rows_of


def get(tenant: Tenant, plan: Plan) -> PlanView:
    return plans.get(tenant.principal, plan.plan_id)


def fire_times(tenant: Tenant, plan: Plan) -> list[tuple[int, str]]:
    """(fire time, status), oldest first."""
    found, _ = plans.firings(tenant.principal, plan.plan_id, limit=200, before=None)
    return [(from_datetime(firing.fire_time), firing.status) for firing in reversed(found)]


def statuses(tenant: Tenant, plan: Plan) -> list[str]:
    return [status for _, status in fire_times(tenant, plan)]


@pytest.fixture
def plan(tenant: Tenant) -> Plan:
    return make(tenant)


def refusal(act: Callable[[], Any], kind: type[errors.OrbitError]) -> errors.OrbitError:
    """The error of an act that changes nothing."""

    def everything() -> Any:
        tables = ("orbit_plan", "orbit_plan_version", "orbit_plan_firing")
        return factories.snapshot(), {table: sorted(map(repr, rows_of(table))) for table in tables}

    before = everything()
    with pytest.raises(kind) as refused:
        act()
    assert everything() == before
    return refused.value


# -- making and changing


@pytest.mark.parametrize("misfire", ["SKIP", "FIRE_ONCE", "CATCH_UP"])
def test_a_catch_up_limit_may_be_written_out_with_every_misfire_rule(tenant: Tenant, misfire: str):
    make(tenant, misfire=misfire, catch_up_limit=100)


def test_two_of_one_name_at_once_make_one(tenant: Tenant):
    answers = together([lambda: make(tenant)] * 4)
    assert sum(isinstance(answer, Plan) for answer in answers) == 1
    assert sum(isinstance(answer, errors.AlreadyExists) for answer in answers) == 3


@pytest.mark.smoke
def test_intervals_count_from_the_activation(tenant: Tenant, plan: Plan):
    come_due(plan, ago_us=-30 * SECOND)
    plans.add_version(tenant.principal, plan.plan_id, definition(tenant, schedule={"interval_ms": 5000}), actor=SYSTEM)
    before = now()
    active = plans.activate(tenant.principal, plan.plan_id, version=2, revision=2, actor=SYSTEM)
    assert before + 5 * SECOND <= active.next_fire_times[0] <= now() + 5 * SECOND
    again = plans.activate(tenant.principal, plan.plan_id, version=2, revision=3, actor=SYSTEM)
    assert again == active, "the active version is not started anew"


def test_a_paused_plan_fires_nothing_and_its_times_do_not_count(tenant: Tenant):
    before = now()
    plan = make(tenant, misfire="CATCH_UP")
    view = plans.pause(tenant.principal, plan.plan_id, note="holidays", actor=SYSTEM)
    assert (view.plan.paused, view.plan.note, view.plan.revision, view.next_fire_times) == (True, "holidays", 2, ())
    Plan.objects.update(activated_at=now() - 90 * MINUTE - 30 * SECOND)
    assert fire_due() == 0

    view = plans.resume(tenant.principal, plan.plan_id, note=None, actor=SYSTEM)

    assert (view.plan.paused, view.plan.note, view.plan.missed, view.plan.revision) == (False, None, 0, 3)
    assert before <= view.next_fire_times[0] - 30 * SECOND <= now(), "in its even steps, the next one"
    assert fire_due() == 0 and fire_times(tenant, plan) == []


def test_activating_a_version_of_a_paused_plan_does_not_resume_it(tenant: Tenant, plan: Plan):
    plans.add_version(tenant.principal, plan.plan_id, definition(tenant), actor=SYSTEM)
    plans.pause(tenant.principal, plan.plan_id, note=None, actor=SYSTEM)
    active = plans.activate(tenant.principal, plan.plan_id, version=2, revision=3, actor=SYSTEM)
    assert active.plan.paused and active.next_fire_times == ()


def test_permissions_are_checked_in_the_transaction(tenant: Tenant, plan: Plan):
    reader = make_credential(tenant, actions=["plans:read", "tasks:submit"])
    for act in (
        lambda: make(tenant, "other", principal=reader),
        lambda: plans.add_version(reader, plan.plan_id, definition(tenant), actor=SYSTEM),
        lambda: plans.activate(reader, plan.plan_id, version=1, revision=1, actor=SYSTEM),
        lambda: plans.pause(reader, plan.plan_id, note=None, actor=SYSTEM),
        lambda: plans.resume(reader, plan.plan_id, note=None, actor=SYSTEM),
        lambda: trigger(reader, plan.plan_id, key="k"),
    ):
        refusal(act, errors.PermissionDenied)
    factories.revoke(tenant)
    refusal(lambda: make(tenant, "other"), errors.Unauthenticated)


def test_a_namespace_has_no_limit_of_plans_by_default(tenant: Tenant):
    columns = Plan.objects.values().get(pk=make(tenant, "first").pk)
    copies = [Plan(**{**columns, "plan_id": f"{number:032x}", "name": str(number)}) for number in range(1020)]
    Plan.objects.bulk_create(copies)

    assert make(tenant, "last").name == "last"


def test_a_namespace_has_room_for_so_many_plans_that_are_not_paused(tenant: Tenant):
    set_namespace_limits(tenant.namespace_id, {"max_plans": 2}, actor=SYSTEM)
    first, _ = make(tenant, "one"), make(tenant, "two")
    refused = refusal(lambda: make(tenant, "three"), errors.FailedPrecondition)
    assert refused.details == [{"field": "max_plans", "reason": "is reached", "maximum": 2, "current": 2}]
    plans.pause(tenant.principal, first.plan_id, note=None, actor=SYSTEM)
    make(tenant, "three")
    refusal(lambda: plans.resume(tenant.principal, first.plan_id, note=None, actor=SYSTEM), errors.FailedPrecondition)
    set_namespace_limits(tenant.namespace_id, {"max_plans": None}, actor=SYSTEM)
    assert not plans.resume(tenant.principal, first.plan_id, note=None, actor=SYSTEM).plan.paused


@pytest.mark.parametrize("text", ["{", '{"from": "a later version"}'])
def test_a_plan_that_cannot_be_read_is_shown_and_can_be_repaired(tenant: Tenant, text: str):
    broken, sound = make(tenant, "broken"), make(tenant, "sound")
    broken.version_set.update(definition=text)
    found, _ = plans.page(tenant.principal, limit=10, after=None)
    assert [(view.plan.name, view.definition is None, view.blocked) for view in found] == [
        ("broken", True, Block(BlockReason.UNREADABLE_DEFINITION)),
        ("sound", False, None),
    ]
    of_one_queue = make_credential(tenant, queue_ids=[tenant.queue_id])
    assert [view.plan for view in plans.page(of_one_queue, limit=10, after=None)[0]] == [sound]
    refusal(lambda: trigger(tenant.principal, broken.plan_id, key="k"), errors.FailedPrecondition)
    plans.pause(tenant.principal, broken.plan_id, note=None, actor=SYSTEM)
    plans.add_version(tenant.principal, broken.plan_id, definition(tenant), actor=SYSTEM)
    revision = get(tenant, broken).plan.revision
    plans.activate(tenant.principal, broken.plan_id, version=2, revision=revision, actor=SYSTEM)
    plans.resume(tenant.principal, broken.plan_id, note=None, actor=SYSTEM)
    assert get(tenant, broken).blocked is None


# -- by the clock


def test_a_plan_fires_when_its_time_has_come(tenant: Tenant):
    plan = make(tenant, task={"priority": 7})
    assert fire_due() == 0
    at = come_due(plan)

    assert fire_due() == 1

    (task,) = tasks_of(plan)
    assert (task.state, task.priority, task.queue_id) == (TaskState.READY, 7, tenant.queue_id)
    assert fire_times(tenant, plan) == [(at, "ACCEPTED")]
    (firing,) = plans.firings(tenant.principal, plan.plan_id, limit=9, before=None)[0]
    assert (firing.task_id, firing.version, firing.error) == (task.task_id, 1, None)
    after = get(tenant, plan)
    assert (after.plan.last_fired_at, after.plan.missed, after.plan.revision) == (to_datetime(at), 0, 1)
    assert after.next_fire_times[0] == at + MINUTE
    assert fire_due() == 0


def test_a_firing_is_a_submit_with_an_identity_of_its_own(tenant: Tenant, plan: Plan):
    at = come_due(plan)
    fire_due()
    (record,) = rows_of("orbit_idempotency_record", "operation = 'plan.fire'")
    assert record.idempotency_key == f"{plan.plan_id}:{format_rfc3339(at)}"
    assert record.task_id == tasks_of(plan)[0].task_id
    (entry,) = rows_of("orbit_audit_entry", "action = 'plan.fire'")
    assert (entry.actor_kind, entry.object_id) == ("SYSTEM", record.task_id)


def test_many_nodes_fire_once(tenant: Tenant):
    made = [make(tenant, f"plan {n}") for n in range(3)]
    for plan in made:
        come_due(plan)
    answers = together([fire_due] * 5)
    assert not [answer for answer in answers if isinstance(answer, Exception)]
    for plan in made:
        assert len(tasks_of(plan)) == 1
        assert statuses(tenant, plan) == ["ACCEPTED"]
        assert get(tenant, plan).next_fire_times[0] > now()


@pytest.mark.server_only("SQLite admits one writer: nobody can come in between")
def test_a_node_that_comes_second_to_a_firing_has_nothing_to_complain_about(tenant: Tenant, monkeypatch):
    """It found no receipt of the instant, and waits for the plan while the first one accepts the task."""
    failed: list[Exception] = []
    monkeypatch.setattr(telemetry, "due_change_failed", lambda kind, error, **names: failed.append(error))
    plan = make(tenant)
    come_due(plan)
    second: list[Actor] = []

    insert = plan_firing._insert_fired

    def while_the_plan_is_locked(*args: Any) -> None:
        monkeypatch.setattr(plan_firing, "_insert_fired", insert)
        second.append(beside(fire_due))
        await_lock_wait()
        insert(*args)

    monkeypatch.setattr(plan_firing, "_insert_fired", while_the_plan_is_locked)
    assert fire_due() == 1
    assert second[0].result() == 1
    assert failed == []
    assert len(tasks_of(plan)) == 1 and statuses(tenant, plan) == ["ACCEPTED"]


def crash_after_firing(points: Any, point: str = "plan.fired") -> None:
    points.once(point, sys.exit)
    with pytest.raises(SystemExit):
        fire_due()


def test_a_plan_that_is_on_time_moves_on_with_the_commit_of_its_task(tenant: Tenant, plan: Plan, points: Any):
    come_due(plan)
    crash_after_firing(points, "accept.committed")
    assert (len(tasks_of(plan)), fire_due()) == (1, 0)


def test_a_crash_between_acceptance_and_the_next_time_fires_nothing_twice(tenant: Tenant, points: Any):
    plan = make(tenant, misfire="FIRE_ONCE")
    come_due(plan, ago_us=MINUTE + 30 * SECOND)
    crash_after_firing(points)
    assert len(tasks_of(plan)) == 1
    assert fire_due() == 1
    assert len(tasks_of(plan)) == 1 and statuses(tenant, plan) == ["MISSED", "ACCEPTED"]
    assert fire_due() == 0


def test_what_was_fired_before_a_crash_is_not_counted_as_missed(tenant: Tenant, points: Any):
    plan = make(tenant, misfire="SKIP")
    at = come_due(plan)
    fire_due()
    earlier = 2 * MINUTE + 30 * SECOND  # the node comes back minutes later: the accepted time is a misfire by now
    PlanFiring.objects.update(fire_time=at - earlier)
    come_due(plan, next_fire_at=at - earlier, activated_at=at - MINUTE - earlier)
    fire_due()
    assert statuses(tenant, plan) == ["ACCEPTED", "MISSED", "MISSED"]
    assert get(tenant, plan).plan.missed == 2


@pytest.mark.parametrize(
    ("misfire", "more", "wanted"),
    [
        ("SKIP", {}, ["MISSED"] * 4),
        ("FIRE_ONCE", {}, ["MISSED"] * 3 + ["ACCEPTED"]),
        ("CATCH_UP", {}, ["ACCEPTED"] * 4),
        ("CATCH_UP", {"catch_up_limit": 2}, ["MISSED"] * 2 + ["ACCEPTED"] * 2),
    ],
)
def test_after_an_outage_the_rule_decides(tenant: Tenant, misfire: str, more: dict[str, Any], wanted: list[str]):
    plan = make(tenant, misfire=misfire, **more)
    first = come_due(plan, ago_us=3 * MINUTE + 30 * SECOND)

    fire_due()

    assert fire_times(tenant, plan) == [(first + n * MINUTE, status) for n, status in enumerate(wanted)]
    assert get(tenant, plan).plan.missed == wanted.count("MISSED")
    assert len(tasks_of(plan)) == wanted.count("ACCEPTED")
    assert get(tenant, plan).next_fire_times[0] == first + 4 * MINUTE


def test_of_very_many_missed_times_all_are_counted_and_the_newest_recorded(tenant: Tenant, monkeypatch):
    monkeypatch.setattr(plan_firing, "MISSED_ROWS_MAX", 3)
    plan = make(tenant)
    first = come_due(plan, ago_us=9 * MINUTE + 30 * SECOND)
    fire_due()
    assert get(tenant, plan).plan.missed == 10
    assert fire_times(tenant, plan) == [(first + n * MINUTE, "MISSED") for n in (7, 8, 9)]


def test_overlap_skip_leaves_a_firing_out_while_a_task_is_unfinished(tenant: Tenant):
    plan = make(tenant, overlap="SKIP", misfire="CATCH_UP")
    come_due(plan, ago_us=MINUTE + 30 * SECOND)
    fire_due()
    assert statuses(tenant, plan) == ["ACCEPTED", "SKIPPED"]
    assert get(tenant, plan).plan.missed == 0

    factories.finish(factories.run_one(tenant))
    come_due(plan)
    fire_due()
    assert statuses(tenant, plan) == ["ACCEPTED", "SKIPPED", "ACCEPTED"]


def test_overlap_considers_the_tasks_of_this_plan_alone(tenant: Tenant):
    first, second = make(tenant, "one", overlap="SKIP"), make(tenant, "two", overlap="SKIP")
    factories.submit(tenant)
    for plan in (first, second):
        come_due(plan)
    fire_due()
    assert statuses(tenant, first) == statuses(tenant, second) == ["ACCEPTED"]


def test_a_plan_outlives_the_credential_that_made_it(tenant: Tenant, plan: Plan):
    factories.revoke(tenant)
    come_due(plan)
    fire_due()
    assert len(tasks_of(plan)) == 1


def test_an_unknown_outcome_is_asked_again_with_the_same_identity(tenant: Tenant, plan: Plan, monkeypatch):
    at = come_due(plan)
    with monkeypatch.context() as patch:
        patch.setattr(plan_firing, "accept", lambda *args, **kwargs: (_ for _ in ()).throw(errors.Unavailable()))
        fire_due()
    assert fire_times(tenant, plan) == [] and get(tenant, plan).next_fire_times[0] == at
    fire_due()
    assert fire_times(tenant, plan) == [(at, "ACCEPTED")]


def test_plans_that_fail_do_not_hold_the_others_up_however_many_they_are(tenant: Tenant, monkeypatch):
    failed: list[str] = []
    monkeypatch.setattr(telemetry, "due_change_failed", lambda kind, error, **names: failed.append(names["plan_id"]))
    broken, sound = [make(tenant, f"broken {n}") for n in range(5)], make(tenant, "sound")
    at = come_due(sound)
    for plan in broken:
        plan.version_set.update(definition="{")
        come_due(plan, next_fire_at=at - SECOND)  # all at one moment, before the sound one
    assert fire_due(limit=2) == 1
    assert len(tasks_of(sound)) == 1
    assert failed == [plan.plan_id for plan in broken]
    assert fire_due(limit=2) == 0, "a pass that fired nothing is not followed by another at once"
    assert failed == [plan.plan_id for plan in broken] * 2, "they are tried again"
    assert fire_due(limit=2) == 0
    assert len(failed) == 10, "what failed twice rests for a while"


@pytest.mark.parametrize("change", ["pause", "activate", "moved on"])
def test_a_plan_that_changed_since_it_was_read_fires_nothing(tenant: Tenant, plan: Plan, change: str, monkeypatch):
    """The node has read the plan as due; then somebody else is first."""
    plans.add_version(tenant.principal, plan.plan_id, definition(tenant, task={"payload": "two"}), actor=SYSTEM)
    at = come_due(plan)
    real = plan_firing._fire_one

    def late(*arguments: Any, **more: Any) -> Any:
        monkeypatch.setattr(plan_firing, "_fire_one", real)
        if change == "pause":
            plans.pause(tenant.principal, plan.plan_id, note=None, actor=SYSTEM)
        elif change == "activate":
            plans.activate(tenant.principal, plan.plan_id, version=2, revision=2, actor=SYSTEM)
        else:
            come_due(plan, ago_us=-MINUTE)
        return real(*arguments, **more)

    monkeypatch.setattr(plan_firing, "_fire_one", late)
    fire_due()
    assert tasks_of(plan) == [] and fire_times(tenant, plan) == []
    assert at not in get(tenant, plan).next_fire_times


def test_the_plans_of_one_application_do_not_keep_another_waiting(tenant: Tenant):
    other = make_tenant()
    for number in range(5):
        come_due(make(tenant, f"plan {number}"), ago_us=2 * SECOND)
    mine = make(other)
    come_due(mine)
    assert fire_due(limit=2) == 2
    assert len(tasks_of(mine)) == 1


def test_a_plan_that_is_far_behind_takes_turns_with_those_of_others(tenant: Tenant, monkeypatch):
    monkeypatch.setattr(plan_firing, "TURN_SECONDS", 0)
    behind, mine = make(tenant, misfire="CATCH_UP"), make(make_tenant())
    come_due(behind, ago_us=4 * MINUTE + 30 * SECOND)
    come_due(mine)
    assert fire_due() == 2
    assert (len(tasks_of(behind)), len(tasks_of(mine))) == (1, 1)
    while fire_due():
        pass
    assert len(tasks_of(behind)) == 5


def test_an_application_that_floods_the_node_fires_one_frequent_plan_in_a_pass(tenant: Tenant, monkeypatch):
    load = Load(flooding=frozenset({tenant.application_id}))
    monkeypatch.setattr(plan_firing, "TURN_SECONDS", 60)
    groups = [
        [make(owner, f"{name} {ms}", misfire="CATCH_UP", schedule={"interval_ms": ms}) for name in "abc"]
        for owner, ms in ((tenant, 59_000), (tenant, 60_000), (make_tenant(), 59_000))
    ]
    for plan in (plan for group in groups for plan in group):
        come_due(plan, ago_us=MINUTE + 30 * SECOND)
    assert [fire_due(load), fire_due(load)] == [6, 0]
    assert [sum(len(tasks_of(plan)) for plan in group) for group in groups] == [2, 6, 6]


@pytest.mark.server_only("SQLite has no row locks")
def test_plans_whose_application_is_locked_do_not_hold_the_others_up(tenant: Tenant):
    other = make_tenant()
    stuck = [make(tenant, f"plan {number}") for number in range(20)]
    mine = make(other)
    for plan in (*stuck, mine):
        come_due(plan)
    with holding("orbit_application", "application_id = %s", [tenant.application_id]):
        assert fire_due() == 1, "one of them is waited for, and not one after the other"
    assert len(tasks_of(mine)) == 1
    eventually(lambda: fire_due() is not None and all(len(tasks_of(plan)) == 1 for plan in stuck))


def test_the_most_overdue_plans_come_first(tenant: Tenant):
    late, later = make(tenant, "late"), make(tenant, "later")
    come_due(late, ago_us=SECOND)
    come_due(later, ago_us=2 * SECOND)
    assert fire_due(limit=1) == 1
    assert (len(tasks_of(later)), len(tasks_of(late))) == (1, 0)


def test_cron_plans_fire_at_whole_minutes_of_their_zone(tenant: Tenant):
    plan = make(tenant, schedule={"cron": "*/5 * * * *", "timezone": "Asia/Shanghai"}, misfire="FIRE_ONCE")
    assert all(at % (5 * MINUTE) == 0 for at in get(tenant, plan).next_fire_times)
    moment = now()
    at = moment - moment % (5 * MINUTE)
    come_due(plan, next_fire_at=at)
    fire_due()
    assert fire_times(tenant, plan) == [(at, "ACCEPTED")]
    assert get(tenant, plan).next_fire_times[0] == at + 5 * MINUTE


# -- by hand


def test_trigger_is_one_firing_now(tenant: Tenant):
    plan = make(tenant, overlap="SKIP")
    before = get(tenant, plan)

    accepted = trigger(tenant.principal, plan.plan_id, key="now")

    (task,) = tasks_of(plan)
    assert accepted.receipt.task_id == task.task_id and not accepted.receipt.deduplicated
    assert accepted.task is not None and accepted.task.queue_id == tenant.queue_id
    assert fire_times(tenant, plan) == [(task.created_at, "ACCEPTED")]
    after = get(tenant, plan)
    assert after.plan.last_fired_at == to_datetime(task.created_at)
    assert after.next_fire_times == before.next_fire_times
    trigger(tenant.principal, plan.plan_id, key="again")
    assert len(tasks_of(plan)) == 2, "a person's word stands above the overlap rule"


def test_same_key_gives_the_same_receipt_whatever_version_is_active(tenant: Tenant, plan: Plan):
    first = trigger(tenant.principal, plan.plan_id, key="now")
    plans.add_version(tenant.principal, plan.plan_id, definition(tenant, task={"payload": "two"}), actor=SYSTEM)
    plans.activate(tenant.principal, plan.plan_id, version=2, revision=2, actor=SYSTEM)
    second = trigger(tenant.principal, plan.plan_id, key="now")
    assert second.receipt.deduplicated and second.receipt.task_id == first.receipt.task_id
    assert len(tasks_of(plan)) == 1


def test_triggers_of_one_moment_are_two_firings(tenant: Tenant, plan: Plan, monkeypatch):
    trigger(tenant.principal, plan.plan_id, key="one")
    (task,) = tasks_of(plan)
    PlanFiring.objects.update(fire_time=task.created_at + 3600 * SECOND)
    monkeypatch.setattr(Tx, "now_us", property(lambda self: task.created_at + 3600 * SECOND))
    trigger(tenant.principal, plan.plan_id, key="two")
    found = fire_times(tenant, plan)
    assert [at - found[0][0] for at, _ in found] == [0, 1]


def test_a_version_activated_while_a_trigger_is_on_its_way_is_the_one_that_fires(
    tenant: Tenant, plan: Plan, monkeypatch
):
    plans.add_version(tenant.principal, plan.plan_id, definition(tenant, task={"payload": "two"}), actor=SYSTEM)
    real = plan_firing.accept

    def late(*args: Any, **kwargs: Any) -> Any:
        monkeypatch.setattr(plan_firing, "accept", real)
        plans.activate(tenant.principal, plan.plan_id, version=2, revision=2, actor=SYSTEM)
        return real(*args, **kwargs)

    monkeypatch.setattr(plan_firing, "accept", late)
    trigger(tenant.principal, plan.plan_id, key="now")
    assert [task.payload for task in tasks_of(plan)] == ['"two"']
