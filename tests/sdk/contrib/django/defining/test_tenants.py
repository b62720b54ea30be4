"""The option CURRENT_TENANT in the in-memory Orbit. `tests/recipes/test_tenants.py` has real processes."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from unittest.mock import patch
from uuid import UUID

import pytest
from asgiref.sync import async_to_sync
from django.db import transaction
from django.utils import timezone

from orbit_sdk import ConfigError, Debounce, Done, Fail, Unknown
from orbit_sdk.contrib.django import OrbitBackend, task
from orbit_sdk.contrib.django.compat import InvalidTaskError
from tests.support.sdk.backend import orbit as orbit
from tests.support.sdk.backend import settings_of
from tests.support.sdk.tenants import OPTIONS, current_tenant, use_tenant

pytestmark = pytest.mark.django_db
TENANTS = ["acme", "globex"]
HOUR = timedelta(hours=1)
RUNS = []


def record(order_id):
    RUNS.append(current_tenant())


def decline(order_id):
    raise Fail("DECLINED")


def record_outcome(order_id, outcome):
    record(order_id)


def lose_answer(order_id):
    raise Unknown


def find_charge(order_id):
    record(order_id)
    return Done(None)


def run_action(context):
    """Do what the test has stored in `run_action.action`, as the body of a task."""
    run_action.action(context)


def of_order(order_id):
    return f"order:{order_id}"


@pytest.fixture(autouse=True)
def project(orbit, settings):
    settings.TASKS = settings_of(**OPTIONS)
    RUNS.clear()
    with patch.dict(OrbitBackend.known_tasks, clear=True):
        yield


@pytest.fixture
def task_that(monkeypatch):
    def define(action, **options):
        monkeypatch.setattr(run_action, "action", action, raising=False)
        return task(takes_context=True, **options)(run_action)

    return define


def for_each_tenant(action):
    results = []
    for tenant in TENANTS:
        with use_tenant(tenant):
            results.append(action())
    return results


def tenants_that_ran(orbit):
    orbit.run_pending()
    orbit.advance(10)
    orbit.run_pending()
    return sorted(RUNS, key=str)


def stored(orbit, function):
    return [orbit.get_task(one.task_id) for one in orbit.list_tasks(handler=f"{__name__}.{function.__name__}")]


CALLS = {
    "enqueue": lambda defined: defined.enqueue(7),
    "aenqueue": lambda defined: async_to_sync(defined.aenqueue)(7),
    "enqueue_many": lambda defined: defined.enqueue_many([([7], {})])[0],
}
MERGING_OPTIONS = [
    {"key": "once"},
    {"key": of_order},
    {"key": "k" * 128},
    {"unique": True},
    {"unique": "one"},
    {"unique": of_order},
    {"unique": of_order, "sensitive": True},
    {"debounce": Debounce("burst", wait=5)},
    {"debounce": Debounce(of_order, wait=5)},
]


@pytest.mark.smoke
@pytest.mark.parametrize("options", MERGING_OPTIONS)
@pytest.mark.parametrize("way", CALLS)
def test_repeated_calls_merge_only_within_a_tenant(orbit, way, options):
    recording = task(**options)(record)

    for _ in range(2):
        for_each_tenant(partial(CALLS[way], recording))
        CALLS[way](recording)

    assert tenants_that_ran(orbit) == [None, *TENANTS]


@pytest.mark.parametrize("way", CALLS)
@pytest.mark.parametrize("options", [{}, {"SUBMIT_SECONDS": 1}], ids=["outbox", "direct"])
def test_keys_from_the_settings_the_decorator_and_the_call_get_the_prefix(orbit, settings, way, options):
    settings.TASKS = settings_of(**OPTIONS, **options, DEFAULTS={"fairness_key": "all"})
    recording = task(resource_key=of_order, tags=of_order)(record).using(key="once", sequence_key="events", tags="vip")

    results = for_each_tenant(partial(CALLS[way], recording))

    assert tenants_that_ran(orbit) == TENANTS
    for tenant, result in zip(TENANTS, results, strict=True):
        row, tag = orbit.get_task(result.id), f"tenant:{tenant}"
        assert (row.fairness_key, row.resource_key) == (f"{tag}/all", f"{tag}/order:7")
        assert row.sequence_key == f"{tag}/events"
        assert row.tags == (tag, f"{tag}/order:7", f"{tag}/vip")


def test_without_the_option_nothing_changes(orbit, settings):
    settings.TASKS = settings_of()

    with use_tenant("acme"):
        result = task(resource_key="one", tags="tenant:globex")(record).enqueue(7)

    orbit.run_pending()
    row = orbit.get_task(result.id)
    assert (row.resource_key, row.tags) == ("one", ("tenant:globex",))


def test_the_guides_steps_move_waiting_tasks_and_schedules_to_a_tenant(orbit, settings):
    settings.TASKS = settings_of()
    reminding = task(unique=True, tags=of_order)(record).using(run_after=timezone.now() + HOUR)
    scheduled = task(record_outcome)
    reminding.enqueue(7)
    scheduled.set_schedule("hourly", HOUR, args=[7, None])
    orbit.run_pending()

    settings.TASKS = settings_of(**OPTIONS)
    reminding.get_backend().cancel_all(tag="order:7")
    scheduled.delete_schedule("hourly")
    with use_tenant("acme"):
        reminding.enqueue(7)
        scheduled.set_schedule("hourly", HOUR, args=[7, None])
    orbit.run_pending()
    orbit.advance(3600)

    assert tenants_that_ran(orbit) == ["acme", "acme"]


def test_a_failure_halts_only_the_sequence_of_its_tenant(orbit):
    with use_tenant("acme"):
        task(sequence_key=of_order)(decline).enqueue(7)

    for_each_tenant(partial(task(sequence_key=of_order)(record).enqueue, 7))

    assert tenants_that_ran(orbit) == ["globex"]


@pytest.mark.parametrize("tag", ["order:7", "x" * 128, "tenant:acme"], ids=["short", "long", "of the tenant"])
@pytest.mark.parametrize("is_sent", [False, True])
def test_a_tag_finds_and_cancels_only_the_tasks_of_the_active_tenant(orbit, tag, is_sent):
    recording = task(tags=["order:7", "x" * 128])(record)
    of_acme, _ = for_each_tenant(partial(recording.enqueue, 7))
    if is_sent:
        orbit.advance(0)

    with use_tenant("acme"):
        found = recording.get_backend().find_results(tag=tag)
        recording.get_backend().cancel_all(tag=tag)

    assert [result.id for result in found] == [of_acme.id]
    assert tenants_that_ran(orbit) == ["globex"]


def test_a_tenant_cannot_name_the_tags_of_another(orbit):
    recording = task(tags=of_order)(record)
    with use_tenant("globex"):
        recording.enqueue(7)

    with use_tenant("acme"):
        recording.get_backend().cancel_all(tag="tenant:globex")
        recording.get_backend().cancel_all(tag="tenant:globex/order:7")
        recording.using(tags="tenant:globex").enqueue(7)

    assert tenants_that_ran(orbit) == TENANTS


def test_a_task_passes_on_its_tenant_and_its_tags(orbit, task_that):
    recording = task(record)
    passing_on = task_that(lambda context: recording.using(tags=context.tags).enqueue(7), tags="vip")

    for_each_tenant(passing_on.enqueue)

    assert tenants_that_ran(orbit) == TENANTS
    assert {row.tags for row in stored(orbit, record)} == {(f"tenant:{one}", f"tenant:{one}/vip") for one in TENANTS}


@pytest.mark.parametrize("in_thread", [False, True])
def test_the_keys_of_children_get_the_prefix(orbit, task_that, in_thread):
    recording = task(debounce=Debounce(of_order, wait=5))(record)

    def publish(context):
        context.publish(recording, args=[7], resource_key="printer")

    def publish_in_thread(context):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(publish, context).result()

    for_each_tenant(task_that(publish_in_thread if in_thread else publish).enqueue)

    assert tenants_that_ran(orbit) == TENANTS
    assert {row.resource_key for row in stored(orbit, record)} == {f"tenant:{one}/printer" for one in TENANTS}


def test_a_parent_without_a_tenant_gathers_children_of_several(orbit, task_that):
    recording = task(record)

    task_that(
        lambda context: context.gather(for_each_tenant(lambda: context.child(recording, [7]))), steps=True
    ).enqueue()

    assert tenants_that_ran(orbit) == TENANTS


def test_a_child_cannot_belong_to_another_tenant_than_its_parent(orbit, task_that):
    recording = task(record)
    with use_tenant("globex"):
        result = task_that(lambda context: for_each_tenant(lambda: context.publish(recording, [7]))).enqueue()

    assert tenants_that_ran(orbit) == []
    assert "the tenant 'globex' cannot have a child of 'acme'" in orbit.get_task(result.id).error.message


@pytest.mark.parametrize("active", [None, "initech"])
def test_follow_up_tasks_keep_the_tenant_and_do_not_join(orbit, active):
    declining = task(on_failure=task(unique=True)(record))(decline)
    charging = task(reconcile=find_charge, on_settled=task(debounce=Debounce("all", 5))(record_outcome))(lose_answer)
    for defined in (declining, charging):
        for_each_tenant(partial(defined.enqueue, 7))
        defined.enqueue(7)

    with use_tenant(active):
        ran = tenants_that_ran(orbit)

    assert ran == [None] * 3 + ["acme"] * 3 + ["globex"] * 3  # on_failure, reconcile and on_settled


def test_a_second_cancel_all_spares_the_on_failure_task(orbit):
    declining = task(on_failure=task(debounce=Debounce("all", wait=5))(record), tags=of_order)(decline)

    with use_tenant("acme"):
        declining.enqueue(7)
        orbit.advance(0)
        for _ in range(2):
            declining.get_backend().cancel_all(tag="order:7")
            orbit.run_pending()

    assert tenants_that_ran(orbit) == ["acme"]


def test_a_follow_up_task_keeps_the_tenant_if_it_drops_inherited_tags(orbit, task_that):
    declining = task(on_failure=task(tags="own")(record))(decline)
    tags = [f"tag-{number}" for number in range(10)]

    task_that(lambda context: for_each_tenant(lambda: context.publish(declining, [7])), tags=tags).enqueue()

    assert tenants_that_ran(orbit) == TENANTS
    expected = {(f"tenant:{one}", *tags[:8], f"tenant:{one}/own") for one in TENANTS}
    assert {row.tags for row in stored(orbit, record)} == expected


def test_a_replay_keeps_the_tenant(orbit):
    results = for_each_tenant(partial(task(unique=True)(record).enqueue, 7))
    orbit.advance(0)
    for result in results:
        result.cancel()
    orbit.run_pending()

    for result in results:
        orbit.replay_task(f"again-{result.id}", result.id)

    assert tenants_that_ran(orbit) == TENANTS


def test_each_tenant_has_its_own_schedule_of_a_name(orbit):
    recording = task(unique=True)(record)
    for_each_tenant(partial(recording.set_schedule, "hourly", HOUR, args=[7]))
    orbit.advance(3600)
    assert tenants_that_ran(orbit) == TENANTS

    with use_tenant("acme"):
        recording.delete_schedule("hourly")
    orbit.advance(3600)

    assert tenants_that_ran(orbit) == [*TENANTS, "globex"]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("is_early", [True, False])
def test_the_callbacks_of_an_atomic_task_enqueue_for_its_tenant(orbit, task_that, is_early):
    enqueue = partial(task(unique=True)(record).enqueue, 7)

    def enqueue_late():
        assert current_tenant() in TENANTS  # A callback that does more than enqueue runs after the commit.
        enqueue()

    committing = task_that(lambda context: transaction.on_commit(enqueue if is_early else enqueue_late), atomic=True)
    for_each_tenant(committing.enqueue)

    assert tenants_that_ran(orbit) == TENANTS


def test_the_immediate_backend_gives_tasks_and_children_their_tenant(settings, task_that):
    settings.TASKS = settings_of("django.tasks.backends.immediate.ImmediateBackend", **OPTIONS)
    recording = task(record)

    for_each_tenant(task_that(lambda context: context.publish(recording, [7])).enqueue)

    assert RUNS == TENANTS


@pytest.mark.parametrize("tenant", [0, UUID(int=1), "x" * 64])
def test_a_task_gets_the_id_as_text(orbit, tenant):
    with use_tenant(tenant):
        task(key="k" * 128)(record).enqueue(7)

    assert tenants_that_ran(orbit) == [str(tenant)]


@pytest.mark.parametrize("tenant", ["", "a/b", "a b", "é", "x" * 65, True, object()])
def test_an_invalid_id_is_refused(tenant):
    recording = task(record)

    with use_tenant(tenant):
        for call in CALLS.values():
            with pytest.raises(InvalidTaskError, match="the CURRENT_TENANT function must return"):
                call(recording)
        with pytest.raises(ConfigError, match="the CURRENT_TENANT function must return"):
            recording.get_backend().cancel_all(tag="order:7")


def test_a_tag_cannot_take_the_place_of_the_active_tenant():
    with pytest.raises(InvalidTaskError, match="activate that tenant"):
        task(tags="tenant:acme")(record).enqueue(7)


def test_the_tenant_uses_one_of_the_ten_tags():
    recording = task(tags=[f"tag-{number}" for number in range(9)])(record)

    with use_tenant("acme"):
        assert len(recording.enqueue(7).tags) == 10
        with pytest.raises(InvalidTaskError, match="at most 9 different tags"):
            recording.using(tags="tenth").enqueue(7)


@pytest.mark.parametrize("value", ["no.such.function", f"{__name__}.TENANTS", current_tenant])
def test_the_system_check_reports_an_invalid_option(value):
    backend = OrbitBackend("default", {"OPTIONS": {"CURRENT_TENANT": value}})

    assert [message.id for message in backend.check() if "CURRENT_TENANT" in message.msg] == ["orbit_sdk.E001"]
