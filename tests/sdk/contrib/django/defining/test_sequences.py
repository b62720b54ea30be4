"""Sequences in the in-memory Orbit. `tests/system/sdk/test_sequences.py` has real processes."""

from datetime import timedelta

import pytest
from django.test import override_settings
from django.utils import timezone

from orbit_sdk import ApiError, BatchItem, Debounce, InvalidRequest, SubmitTask
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.compat import InvalidTaskError
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import OutboxConflict
from orbit_sdk.tasks.calls import submit_many
from orbit_sdk.testing import InMemoryOrbit, orbit_in_memory
from tests.support.sdk.backend import settings_of

pytestmark = pytest.mark.django_db
STARTS = []


def apply(number):
    STARTS.append(number)
    if number == 2 and STARTS.count(2) == 1:
        raise ValueError


def parent(context, key):
    child = task(apply)
    context.gather([context.child(child, [0]), context.child(child, [1], sequence_key=key)])


@pytest.fixture(autouse=True)
def orbit():
    known = OrbitBackend.known_tasks.copy()
    OrbitBackend.known_tasks.clear()
    STARTS.clear()
    with override_settings(TASKS=settings_of()), orbit_in_memory() as orbit:
        yield orbit
    OrbitBackend.known_tasks.clear()
    OrbitBackend.known_tasks.update(known)


def three_calls(**options):
    return task(apply, sequence_key=lambda number: "s", **options).enqueue_many([([n], {}) for n in (1, 2, 3)])


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("options", "starts"),
    [({"retry": 2}, [1, 2, 2, 3]), ({}, [1, 2]), ({"sequence_on_failure": "continue"}, [1, 2, 3])],
)
def test_a_failure_holds_up_the_later_tasks(orbit, options, starts):
    three_calls(**options)

    orbit.run_pending()
    orbit.advance(60)
    orbit.run_pending()

    assert starts == STARTS


@pytest.mark.parametrize("replays", [True, False])
def test_only_an_action_on_the_head_continues_a_halted_sequence(orbit, replays):
    results = three_calls()
    orbit.run_pending()
    _, head, last = (orbit.get_task(result.id) for result in results)
    assert (last.waiting.detail["head_task_id"], last.waiting.detail["halted"]) == (head.task_id, True)
    with pytest.raises(ApiError, match="earlier task of its sequence"):
        orbit.run_task_now(last.task_id, last.revision)

    if replays:
        orbit.replay_task("again", head.task_id)
    else:
        orbit.dismiss_task(head.task_id, head.revision, reason="Not needed")
    orbit.run_pending()

    assert STARTS[2:] == ([2, 3] if replays else [3])


def test_cancels_and_expiries_let_nothing_pass_a_delayed_head(orbit):
    ordered = task(apply).using(sequence_key="s")
    ordered.using(run_after=timezone.now() + timedelta(hours=1)).enqueue(1)
    ordered.enqueue(2).cancel()
    ordered.using(expires_in=60).enqueue(3)
    last = ordered.using(priority=100).enqueue(4)
    assert orbit.run_pending() == 0

    orbit.advance(3601)
    orbit.run_pending()

    assert STARTS == [1, 4]
    assert ordered.get_result(last.id).task.sequence_key == "s"


@pytest.mark.parametrize(("key", "starts"), [("s", []), ("other", [0, 1])])
def test_a_gather_refuses_its_own_key_before_it_submits_a_child(orbit, key, starts):
    task(apply)
    result = task(parent, steps=True, takes_context=True, retry=1, sequence_key="s").enqueue(key)

    orbit.run_pending()

    assert starts == STARTS
    assert ("children[1].sequence_key" in str(orbit.get_task(result.id).error)) is (key == "s")


@pytest.mark.parametrize("is_pruned", [False, True])
def test_a_deploy_can_add_the_key_but_a_call_cannot(orbit, is_pruned):
    task(apply, key="k").enqueue(1)
    orbit.run_pending()
    if is_pruned:
        OutboxEntry.objects.all().delete()
    OrbitBackend.known_tasks.clear()
    deployed = task(apply, key="k", sequence_key="s", sequence_on_failure="continue")

    deployed.enqueue(1)

    assert (orbit.run_pending(), OutboxEntry.objects.get().state) == (0, "SENT")
    with pytest.raises(OutboxConflict, match="sequence_key"):
        deployed.using(sequence_key="other").enqueue(1)


@pytest.mark.parametrize("bad", [{"sequence_key": ""}, {"sequence_on_failure": "go"}, {"debounce": Debounce("d", 1)}])
def test_bad_options_are_refused(orbit, bad):
    options = {"sequence_key": "s", **bad}
    with pytest.raises(InvalidTaskError, match="sequence_"):
        task(apply).using(**options).enqueue(1)
    with pytest.raises((InvalidRequest, ApiError), match="sequence_"):
        orbit.submit_task("k", SubmitTask("default", "h", None, **options))


def test_direct_batches_keep_the_order_at_a_full_queue():
    orbit = InMemoryOrbit(queues=["wide"])
    orbit.create_queue("narrow", max_unfinished=1)
    items = [BatchItem(str(n), SubmitTask("wide" if n % 2 else "narrow", "h", n, sequence_key="s")) for n in range(40)]

    def make_room_and_submit(item):
        for row in orbit.store.tasks.values():
            orbit.store.stop(row)
        return orbit.submit_task(item.key, item.task)

    submit_many(orbit, items, make_room_and_submit, seconds=1)

    assert [int(row.document["payload"]) for row in orbit.store.tasks.values()] == list(range(40))
