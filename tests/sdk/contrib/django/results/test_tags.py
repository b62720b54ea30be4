"""Tags of Django tasks in the in-memory Orbit. `test_database_reads.py` has a real server."""

from datetime import timedelta

import pytest
from asgiref.sync import async_to_sync
from django.db import connection, transaction
from django.test import override_settings
from django.utils import timezone

from orbit_sdk import ConfigError, Debounce, SubmitTask, Unknown
from orbit_sdk.contrib.django import outbox, task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.compat import InvalidTaskError, TaskResultDoesNotExist, task_backends
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry, OutboxTag
from orbit_sdk.contrib.django.outbox import tag_cancels
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.contrib.django.results import finding
from orbit_sdk.tasks.reading import TaskReader
from orbit_sdk.testing import orbit_in_memory
from tasks_app.models import TaskTag
from tests.support.domain.query_costs import assert_not_more, work_of
from tests.support.sdk.backend import sent, settings_of
from tests.support.sdk.relays import (
    SUPERSEDED,
    node,  # noqa: F401 (a fixture)
)

pytestmark = [pytest.mark.django_db, pytest.mark.each_engine]
TEN = [f"t{number}" for number in range(10)]
CHILD_TAGS = []


def pack(context, order):
    if order == "unknown":
        raise Unknown
    context.progress(50, "half")
    return [context.tags, context.task_result.tags]


def follow(order=None, outcome=None): ...


def parent(context):
    context.gather([context.child(task(follow).using(tags=CHILD_TAGS), delay_ms=60_000)])


@pytest.fixture(autouse=True)
def orbit():
    known = OrbitBackend.known_tasks.copy()
    OrbitBackend.known_tasks.clear()
    CHILD_TAGS.clear()
    with orbit_in_memory() as orbit, override_settings(TASKS=settings_of()):
        yield orbit
    OrbitBackend.known_tasks.clear()
    OrbitBackend.known_tasks.update(known)


@pytest.fixture
def packing():
    return task(pack, takes_context=True, tags=lambda order: f"order:{order}")


def find(tag, **filters):
    return task_backends["default"].find_results(tag=tag, **filters)


def ids(results):
    return [result.id for result in results]


def states(tag):
    return [result.metadata["orbit_state"] for result in find(tag)]


@pytest.mark.smoke
@pytest.mark.parametrize("has_outbox", [True, False])
def test_a_call_is_found_before_and_after_it_runs(orbit, packing, settings, has_outbox):
    settings.TASKS = settings_of() if has_outbox else settings_of(CLIENT=orbit)
    tags = ("order:1", "user:7", "a")
    result = packing.using(tags="user:7").using(tags=["a", "a"]).enqueue(order=1)
    packing.using(tags="USER:7").enqueue(2)
    assert result.tags == tags
    assert [(one.id, one.status, one.tags) for one in find("user:7")] == [(result.id, "READY", tags)]

    async_to_sync(packing.get_backend().acancel_all)(tag="order:2")
    orbit.run_pending()

    (found,) = async_to_sync(packing.get_backend().afind_results)(tag="user:7")
    assert (found.id, found.return_value, found.progress) == (result.id, [list(tags)] * 2, (50, "half"))
    assert states("order:2") == ["CANCELED"]


def test_using_adds_to_the_settings_also_under_the_immediate_backend(settings):
    immediate = "django.tasks.backends.immediate.ImmediateBackend"
    settings.TASKS = settings_of(immediate, DEFAULTS={"tags": "shop"})

    assert task(pack, takes_context=True).using(tags="a").enqueue(1).return_value == [["shop", "a"]] * 2


@pytest.mark.parametrize("use_tz", [True, False])
def test_pages_cover_waiting_superseded_and_accepted_calls_and_skip_other_tasks(orbit, packing, settings, use_tz):
    settings.USE_TZ = use_tz
    mine, other = packing.using(tags="me"), task(follow, tags="me")
    results = [*mine.enqueue_many([((1,), {}), ((2,), {})]), other.using(sensitive=True).enqueue()]
    outbox.submit("sent", SubmitTask("default", "foreign", None, tags=["me"]))
    orbit.run_pending()
    results += [mine.using(debounce=Debounce("k", 60)).enqueue(order) for order in (3, 4, 5)]
    orbit.run_pending()
    results += other.enqueue_many([((), {})] * 2)
    outbox.submit("unsent", SubmitTask("default", "foreign", None, tags=["me"]))
    newest = ids(reversed(results))

    for position, before in enumerate([None, *newest]):
        assert ids(find("me", before=before, limit=2)) == newest[position : position + 2]
    assert ids(find("me", task=[mine, other])) == newest
    assert ids(find("me", task=other)) == [*newest[:2], newest[5]]
    assert ids(find("me", status="READY")) == newest[:3]
    assert ids(find("me", status=["FAILED", "SUCCESSFUL"])) == newest[3:]


def pages(tag, limit):
    found = [ids(find(tag, limit=limit))]
    while found[-1]:
        found.append(ids(find(tag, limit=limit, before=found[-1][-1])))
    return found[:-1]


def overtaking_calls(orbit, packing):
    """Return the ids of calls, newest first, that Orbit has accepted in another order or not at all."""
    mine = packing.using(tags="me")
    results = [mine.using(priority=priority).enqueue(1) for priority in (0, 0, 50, 0, 100, 0, 0, 100, 0)]
    results[3].cancel()
    newest = ids(reversed(results))
    assert ids(find("me")) == newest
    orbit.run_pending()
    return newest


def test_a_canceled_or_urgent_call_keeps_its_place_when_it_is_sent(orbit, packing):
    newest = overtaking_calls(orbit, packing)

    assert pages("me", 20) == [newest]
    for limit in range(1, len(newest) + 1):
        found = pages("me", limit)
        assert sorted(result_id for page in found for result_id in page) == sorted(newest)
        assert found == [sorted(page, key=newest.index) for page in found]
        assert {len(page) for page in found[:-1]} <= {limit}


def test_late_pages_list_each_overtaking_call_once(orbit, packing, monkeypatch):
    monkeypatch.setattr(finding, "REREAD_RESULTS_MAX", 1)
    newest = overtaking_calls(orbit, packing)

    for limit in (2, 3, 4):
        assert sorted(result_id for page in pages("me", limit) for result_id in page) == sorted(newest)


def test_calls_with_keys_keep_their_order_in_a_batch(orbit):
    keyed = task(follow, tags="me", key=lambda order: f"order-{order}")
    newest = ids(reversed(keyed.enqueue_many([((order,), {}) for order in range(8)])))
    assert ids(find("me")) == newest

    orbit.run_pending()

    assert ids(find("me")) == newest


@pytest.mark.parametrize("others", [0, 12])
def test_unsent_calls_are_found_and_canceled_behind_sent_ones(orbit, monkeypatch, others):
    monkeypatch.setattr(tag_cancels, "FIRST_ROWS", 2)
    mine = task(follow, tags="me")
    held = mine.enqueue_many([((), {})] * 3)
    task(follow).enqueue_many([((), {})] * others)
    OutboxEntry.objects.update(next_attempt_at=timezone.now() + timedelta(days=1))
    mine.enqueue_many([((), {})] * 11)
    orbit.run_pending()
    assert ids(find("me", status="READY")) == ids(reversed(held))

    mine.get_backend().cancel_all(tag="me")

    assert set(OutboxCommand.objects.values_list("reference", flat=True)) == set(ids(held))


def update_statistics():
    """Autovacuum cannot see a test's rows, and may have counted the few of an earlier test."""
    if connection.vendor == "postgresql":
        with connection.cursor() as cursor:
            cursor.execute(f"ANALYZE {OutboxEntry._meta.db_table}, {OutboxTag._meta.db_table}")


def test_sent_entries_do_not_add_to_the_work_for_unfinished_calls(orbit):
    mine = task(follow, tags="me")

    def work_after(calls):
        mine.enqueue_many([((), {})] * calls)
        OutboxEntry.objects.filter(state="PENDING").update(state="SENT", task_id="0" * 32)
        update_statistics()
        return min(work_of(lambda: (find("me"), mine.get_backend().cancel_all(tag="me"))) for _ in range(2))

    few = work_after(200)
    assert_not_more(work_after(1000), few)


def test_superseded_entries_do_not_add_to_the_work_for_unfinished_calls(orbit):
    mine = task(follow, tags="me")

    def work_after(calls):
        mine.enqueue_many([((), {})] * calls)
        OutboxEntry.objects.filter(state="PENDING").update(**SUPERSEDED)
        update_statistics()
        return min(
            work_of(lambda: (find("me", status="READY"), mine.get_backend().cancel_all(tag="me"))) for _ in range(2)
        )

    few = work_after(200)
    assert_not_more(work_after(1000), few)


def test_waiting_calls_of_other_tasks_are_skipped_in_few_queries(django_assert_max_num_queries):
    mine = task(follow, tags="me")
    result = mine.enqueue()
    task(parent, takes_context=True, tags="me").enqueue_many([((), {})] * 2000)

    with django_assert_max_num_queries(20):
        assert ids(find("me", task=mine)) == [result.id]


def test_pages_are_complete_between_tasks_of_other_kinds(orbit):
    newest = []
    for others in (0, 1, 9, 0, 2, 30):
        sent(orbit, result := task(follow, tags="me").enqueue())
        newest.insert(0, result.id)
        for number in range(others):
            other = SubmitTask("default", "other", None, tags=["me"])
            orbit.submit_task(f"{result.id}:{number}", other)

    assert pages("me", 2) == [newest[:2], newest[2:4], newest[4:]]


def test_cancel_all_spares_on_failure_tasks_among_many_entries(orbit):
    later = timezone.now() + timedelta(hours=1)
    follower = task(follow, retry=1, tags="order")
    packing = task(pack, takes_context=True, tags="order", on_failure=follower.using(run_after=later))
    packing.using(run_after=later).enqueue(1)
    follower.enqueue_many([((), {})] * 110)
    orbit.run_pending()

    for _ in range(2):
        packing.get_backend().cancel_all(tag="order")
        orbit.run_pending()

    assert [len(find("order", status=status)) for status in ("READY", "FAILED")] == [1, 1]


def test_a_call_whose_receipt_was_lost_is_listed_once(orbit, packing):
    sent(orbit, result := packing.enqueue(1))
    OutboxEntry.objects.update(state="PENDING", task_id="")

    assert ids(find("order:1")) == [result.id]


def test_a_replay_is_a_result_of_its_own(orbit, packing):
    (result := packing.enqueue(1)).cancel()
    replay = orbit.replay_task("again", sent(orbit, result))

    assert ids(find("order:1")) == [replay.task_id, result.id]


@pytest.mark.parametrize("option", [{"key": "k"}, {"unique": True}])
def test_a_repeated_or_joined_call_keeps_the_first_tags(orbit, option):
    first = task(follow, **option).using(tags="first").enqueue()
    again = task(follow, **option).using(tags="second")
    repeats = [again.enqueue(), *again.enqueue_many([((), {})])]

    for repeat in repeats:
        sent(orbit, repeat)
        assert repeat.tags == ("first",)
    assert (ids(find("first")), find("second")) == ([first.id], [])


def test_cancel_all_commits_with_the_transaction_and_spares_later_calls(orbit, packing):
    for order in ("kept", "withdrawn"):
        sent(orbit, packing.enqueue(order))
        packing.enqueue(order)
        with transaction.atomic():
            packing.get_backend().cancel_all(tag=f"order:{order}", reason="Withdrawn")
            transaction.set_rollback(order == "kept")
        packing.enqueue(order)
        orbit.run_pending()

    assert states("order:kept") == ["SUCCEEDED"] * 3
    assert sorted(states("order:withdrawn")) == ["CANCELED", "CANCELED", "SUCCEEDED"]


@pytest.mark.parametrize("uses_outbox", [True, False])
def test_a_second_cancel_all_spares_the_on_failure_tasks_of_the_first(orbit, uses_outbox):
    with override_settings(TASKS=settings_of(OUTBOX=uses_outbox)):
        follower = task(follow, retry=1).using(run_after=timezone.now() + timedelta(hours=1))
        packing = task(pack, takes_context=True, tags="order", on_failure=follower)
        packing.using(run_after=timezone.now() + timedelta(hours=1)).enqueue(1)
        orbit.run_pending()

        for _ in range(2):
            packing.get_backend().cancel_all(tag="order")
            orbit.run_pending()

        assert states("order") == ["SCHEDULED", "CANCELED"]


def test_cancel_all_covers_a_child_that_is_submitted_before_its_delivery(orbit):
    task(follow)
    sent(orbit, task(parent, steps=True, takes_context=True, tags="import").enqueue())
    task_backends["default"].cancel_all(tag="import")
    OutboxCommand.objects.update(next_attempt_at=timezone.now() + timedelta(days=1))
    orbit.run_pending()
    OutboxCommand.objects.update(next_attempt_at=timezone.now())

    orbit.run_pending()

    assert states("import") == ["CANCELED"] * 2


def test_a_deploy_can_tag_the_children_of_a_waiting_workflow(orbit):
    task(follow)
    task(parent, steps=True, takes_context=True, tags="import").enqueue()
    orbit.run_pending()
    CHILD_TAGS.append("new")

    orbit.advance(61)
    orbit.run_pending()

    assert states("import") == ["SUCCEEDED"] * 2


def test_followers_inherit_as_many_tags_as_fit(orbit):
    follower = task(follow, tags="x")
    result = task(pack, takes_context=True, tags=TEN, on_failure=follower, on_settled=follower).enqueue("unknown")
    orbit.run_pending()
    row = orbit.get_task(result.id)

    orbit.reconcile_task(row.task_id, row.revision, "FAILED", "There is no parcel.")
    orbit.run_pending()

    assert [one.tags for one in find("t0", task=follower)] == [(*TEN[:9], "x")] * 2


def test_a_scheduled_run_has_the_tags(orbit):
    task(follow, tags="nightly", schedule=timedelta(hours=1))
    orbit.run_pending()
    orbit.advance(3600)
    orbit.run_pending()

    assert states("nightly") == ["SUCCEEDED"]


def test_a_task_is_found_after_its_entry_and_tags_are_pruned(orbit, packing):
    sent(orbit, result := packing.enqueue(1))

    Relay(orbit).prune_sent(timezone.now())

    assert (OutboxTag.objects.count(), ids(find("order:1"))) == (0, [result.id])


def test_the_relay_in_a_server_sends_and_prunes_tags(node, packing):  # noqa: F811
    packing.enqueue(1)

    node.send()
    node._table.delete([OutboxEntry.objects.get(state="SENT").pk])

    assert (TaskTag.objects.get().tag, OutboxTag.objects.count()) == ("order:1", 0)


def test_a_call_without_tags_takes_one_statement(django_assert_max_num_queries):
    with django_assert_max_num_queries(1):
        assert task(follow, tags=lambda order: []).enqueue({"tags": ["a"]}).tags == ()


def test_invalid_input_names_its_field(packing):
    for tags in (7, [7], "", " a", {"a": 1}, TEN, lambda order: order, lambda order: [order], lambda: "a"):
        with pytest.raises(InvalidTaskError, match="tags"):
            packing.using(tags=tags).enqueue(1)
    for name, value in (("tag", None), ("task", "pack"), ("task", []), ("status", "DONE"), ("limit", 201)):
        with pytest.raises(ConfigError, match=f"^{name} must"):
            find(**{"tag": "a", name: value})
    for before in ("x", "0" * 32):
        with pytest.raises(TaskResultDoesNotExist):
            find("a", before=before)
    with pytest.raises(ConfigError, match="tag must"):
        packing.get_backend().cancel_all(tag=None)


@pytest.mark.django_db(transaction=True)
def test_cancel_all_holds_no_lock_while_it_reads_orbit(orbit, monkeypatch):
    result = task(tags="order:7")(follow).enqueue()
    read, was_in_transaction = TaskReader.cancelable_with_tag, []

    def watched(reader, tag):
        was_in_transaction.append(connection.in_atomic_block)
        return read(reader, tag)

    monkeypatch.setattr(TaskReader, "cancelable_with_tag", watched)

    result.task.get_backend().cancel_all(tag="order:7")

    orbit.run_pending()
    assert (was_in_transaction, orbit.get_task(result.id).state) == ([False], "CANCELED")
