"""Both outbox relays let the newest entry of a burst win, and share their batches between fairness keys."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import pytest
from django.db import connection
from django.db.backends.utils import CursorWrapper
from django.utils import timezone

from orbit_project.config.setting_values import OutboxConfig
from orbit_project.serving import outboxes as node_relay
from orbit_sdk import Debounce, SubmitTask
from orbit_sdk.contract.limits import BATCH_ITEMS_MAX
from orbit_sdk.contract.outbox.pruning import KEPT
from orbit_sdk.contract.outbox.rows import Answer
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.contrib.django.outbox import batches as outbox_batches
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.outbox.controls import OutboxControl
from orbit_sdk.contrib.django.outbox.indexes import keys_of
from orbit_sdk.contrib.django.relay import relay
from orbit_sdk.testing import InMemoryOrbit
from tasks_app.domain import deletion
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.outbox_rows import Delivery
from tasks_app.domain.tenants.credentials import operator_of
from tasks_app.domain.workflows.trees import Cancel, cancel_task
from tasks_app.models import Namespace, Queue, Task
from tests.support.sdk.relays import SUPERSEDED, Crash, collected_database, intercept, set_constant
from tests.tasks_app.factories import make_tenant

pytestmark = [pytest.mark.database, pytest.mark.each_engine]
Hook = Callable[[], object]


class Down(Exception):
    """Raised by a hook to make Orbit unavailable for one request."""


@dataclass
class Relays:
    """Relays of one kind and their Orbit. Each hook runs once: before the next request, or after it."""

    new: Callable[[], Hook]  # returns the function that sends a batch
    waiting: Callable[[], list[str]]  # the payloads of the tasks that have not ended
    end: Callable[[str], object]
    before: list[Hook] = field(default_factory=list)
    after: list[Hook] = field(default_factory=list)

    def send(self, batches: int = 1) -> None:
        send = self.new()
        for _ in range(batches):
            send()

    def request(self, rows: list[Any], send: Hook) -> Any:
        try:
            if self.before:
                self.before.pop()()
            answers = send()
            if self.after:
                self.after.pop()()
        except Down:
            return [Answer.of_error("RATE_LIMITED", "busy", 3_600_000)] * len(rows)
        return answers


@pytest.fixture(params=["sdk", "node"])
def relays(request: pytest.FixtureRequest, transactional_db: None, monkeypatch: pytest.MonkeyPatch) -> Relays:
    return sdk_relays(monkeypatch) if request.param == "sdk" else node_relays(monkeypatch)


def sdk_relays(monkeypatch: pytest.MonkeyPatch) -> Relays:
    orbit = InMemoryOrbit(queues=["work"])
    relays = Relays(
        new=lambda: relay.Relay(orbit).run_once,
        waiting=lambda: sorted(orbit.get_task(task.task_id).payload for task in orbit.list_tasks() if not task.ended),
        end=lambda task_id: orbit.cancel_task(task_id, revision=orbit.get_task(task_id).revision),
    )
    intercept(monkeypatch, relays.request)
    return relays


def node_relays(monkeypatch: pytest.MonkeyPatch) -> Relays:
    def cancel(task_id: str) -> None:
        revision = Task.objects.get(task_id=task_id).revision
        cancel_task(operator_of(namespace.namespace_id), task_id, Cancel(SYSTEM, revision=revision))

    namespace = Namespace.objects.select_related("application").get(namespace_id=make_tenant().namespace_id)
    place = OutboxConfig(f"{namespace.application.name}/{namespace.name}", collected_database())
    unfinished = Task.objects.filter(namespace=namespace, finished_at=None)
    relays = Relays(
        new=lambda: node_relay.Outbox(place).send,
        waiting=lambda: sorted(task.payload.strip('"') for task in unfinished.all()),
        end=cancel,
    )
    intercept(monkeypatch, relays.request)
    return relays


def down() -> None:
    raise Down


def crash() -> None:
    raise Crash


def debounced(*names: str, key: str = "doc", handler: str = "h") -> None:
    for name in names:
        outbox.add(name, SubmitTask("work", handler, name, debounce=Debounce(key, 3600)))


def flood(customer: str | None, count: int, *, payload: str = "", priority: int | None = None) -> None:
    task = SubmitTask("work", "h", payload, fairness_key=customer, priority=priority)
    entry = outbox_batches.NewEntry("", True, outbox.encode_request(task), priority or 0, keys_of(task))
    first = OutboxEntry.objects.count()
    outbox_batches.add_many([entry._replace(key=f"{customer}/{first + n}") for n in range(count)])


def entry(key: str) -> OutboxEntry:
    return OutboxEntry.objects.get(key_digest=outbox.digest_of(key))


def pending(prefix: str = "") -> int:
    return OutboxEntry.objects.filter(state="PENDING", key__startswith=prefix).count()


def make_due() -> None:
    OutboxEntry.objects.update(next_attempt_at=timezone.now())


@contextmanager
def uncommitted(key: str) -> Iterator[None]:
    """Hide an entry, as if its transaction committed only at the end of the block."""
    hidden = entry(key)
    OutboxEntry.objects.filter(pk=hidden.pk).delete()
    yield
    hidden.save(force_insert=True)


# -- Debounce


def test_only_the_newest_entry_of_each_burst_waits(relays: Relays) -> None:
    debounced("first", "second", "third")
    debounced("other-case", key="DOC")
    debounced("other-handler", handler="g")

    relays.send()

    assert relays.waiting() == ["other-case", "other-handler", "third"]
    assert pending() == 0


@pytest.mark.parametrize("moment", ["before", "after"])
@pytest.mark.parametrize("failure", [down, crash])
def test_the_retry_of_an_older_entry_does_not_replace_a_newer_one(relays: Relays, moment: str, failure: Hook) -> None:
    debounced("old")
    getattr(relays, moment).append(failure)
    with pytest.raises(Crash) if failure is crash else nullcontext():
        relays.send()
    debounced("middle", "new")

    relays.send()
    assert relays.waiting() == ["new"]
    make_due()
    relays.send()

    assert (pending(), relays.waiting()) == (0, ["new"])


def test_an_entry_that_is_backing_off_does_not_run_after_its_successor(relays: Relays) -> None:
    debounced("old")
    relays.before.append(down)
    relays.send()
    debounced("new")
    relays.send()
    relays.end(entry("new").task_id)

    make_due()
    relays.send()

    assert (pending(), relays.waiting()) == (0, [])


def test_an_entry_in_a_backlog_does_not_run_after_its_urgent_successor(relays: Relays) -> None:
    debounced("old")
    outbox.add("new", SubmitTask("work", "h", "new", debounce=Debounce("doc", 3600), priority=9))
    flood(None, BATCH_ITEMS_MAX, priority=8)
    OutboxEntry.objects.update(fairness_hash=entry("old").fairness_hash)
    relays.send()
    relays.end(entry("new").task_id)

    relays.send(2)

    assert (pending(), "old" in relays.waiting()) == (0, False)


def test_an_entry_that_waits_for_its_callback_is_not_sent_ahead(relays: Relays) -> None:
    debounced("held", "new")
    later = timezone.now() + timedelta(minutes=1)
    OutboxEntry.objects.filter(key="held").update(created_at=later, next_attempt_at=later)

    relays.send()

    assert (entry("held").state, relays.waiting()) == ("PENDING", ["new"])


def test_the_late_request_of_a_stalled_relay_replaces_nothing(relays: Relays) -> None:
    debounced("old")
    relays.before.append(lambda: (debounced("new"), relays.send()))

    relays.send()

    assert (pending(), relays.waiting()) == (0, ["new"])


def test_an_entry_that_is_canceled_during_its_request_does_not_replace_a_newer_one(relays: Relays) -> None:
    def cancel_and_enqueue() -> None:
        OutboxControl(outbox.reference_of("old"), InMemoryOrbit).cancel(None)
        debounced("new")
        relays.send()
        make_due()
        relays.send()

    debounced("old")
    relays.before.append(cancel_and_enqueue)

    relays.send()

    assert (pending(), relays.waiting()) == (0, ["new"])


def test_entries_with_one_unique_key_share_a_task_that_an_unsent_call_does_not_cancel(relays: Relays) -> None:
    for name in ("first", "second"):
        outbox.add(name, SubmitTask("work", "h", name, unique_key="k"))
    relays.send()
    outbox.add("canceled", SubmitTask("work", "h", "canceled", unique_key="k"))
    OutboxControl(outbox.reference_of("canceled"), InMemoryOrbit).cancel(None)

    relays.send(2)

    assert (pending(), OutboxCommand.objects.count(), relays.waiting()) == (0, 0, ["first"])
    assert entry("first").task_id == entry("second").task_id != entry("canceled").task_id


def test_the_repeat_of_a_call_that_was_canceled_unsent_gets_its_task_after_pruning(relays: Relays) -> None:
    call = SubmitTask("work", "h", "canceled")
    outbox.add("canceled", call)
    OutboxControl(outbox.reference_of("canceled"), InMemoryOrbit).cancel(None)
    relays.send(2)
    task_id = entry("canceled").task_id
    OutboxEntry.objects.all().delete()

    outbox.add("canceled", call)
    relays.send()

    assert (entry("canceled").state, entry("canceled").task_id, relays.waiting()) == ("SENT", task_id, [])


def test_a_refused_cancel_does_not_hold_up_its_burst(relays: Relays) -> None:
    debounced("old")
    relays.before.append(down)
    relays.send()
    OutboxControl(outbox.reference_of("old"), InMemoryOrbit).cancel(None)
    OutboxCommand.objects.update(state="REFUSED")
    debounced("new")
    make_due()

    relays.send()

    assert (pending(), relays.waiting()) == (0, ["new"])


def test_an_urgent_call_is_not_replaced_by_an_older_one_that_follows_it(relays: Relays) -> None:
    debounced("old")
    outbox.add("new", SubmitTask("work", "h", "new", debounce=Debounce("doc", 3600), priority=9))

    relays.send()

    assert (pending(), relays.waiting()) == (0, ["new"])


def test_a_call_after_a_restore_wins_although_its_position_is_lower(relays: Relays) -> None:
    debounced("restarted", "lost")
    OutboxEntry.objects.filter(key="lost").update(created_at=timezone.now() - timedelta(minutes=1))
    with uncommitted("restarted"):
        relays.send()

    relays.send()

    assert relays.waiting() == ["restarted"]


def test_the_last_of_many_calls_with_given_keys_wins(relays: Relays) -> None:
    tasks = [SubmitTask("work", "h", str(n), debounce=Debounce("doc", 3600)) for n in range(20)]
    rows = [outbox_batches.NewEntry(t.payload, False, outbox.encode_request(t), 0, keys_of(t)) for t in tasks]
    outbox_batches.add_many(rows)

    relays.send()

    assert relays.waiting() == ["19"]


def test_an_entry_that_commits_late_yields_to_a_newer_task_that_waits(relays: Relays) -> None:
    debounced("old", "new")
    with uncommitted("old"):
        relays.send()

    relays.send()

    assert (entry("old").state, relays.waiting()) == ("SENT", ["new"])


def test_an_entry_that_commits_after_the_newer_task_has_ended_begins_a_burst(relays: Relays) -> None:
    debounced("old", "new")
    with uncommitted("old"):
        relays.send()
        relays.end(entry("new").task_id)

    relays.send()

    assert relays.waiting() == ["old"]


def test_entries_that_an_earlier_release_superseded_expire_like_sent_ones(
    relays: Relays, monkeypatch: pytest.MonkeyPatch
) -> None:
    debounced("first", "second", "third")
    OutboxEntry.objects.exclude(key="third").update(**SUPERSEDED)
    outbox.add("refused", SubmitTask("work", "h", None, priority=99))
    relays.send()
    long_ago = timezone.now() - KEPT - timedelta(hours=1)
    OutboxEntry.objects.update(next_attempt_at=long_ago, updated_at=long_ago)
    set_constant(monkeypatch, "pruning.PRUNE_ENTRIES", 1)
    send: Any = relays.new()

    for _ in range(3):
        send.__self__.prune_sent(timezone.now(), limit=1) if isinstance(send.__self__, relay.Relay) else send()

    assert [kept.key for kept in OutboxEntry.objects.all()] == ["refused"]


# -- Fairness


@pytest.mark.parametrize(("flooder", "other"), [("a", "A"), (None, "b"), ("a", None)])
def test_a_flood_does_not_delay_another_key(relays: Relays, flooder: str | None, other: str | None) -> None:
    flood(flooder, 100, priority=9)
    flood(other, 3, payload="other")

    relays.send()

    assert relays.waiting().count("other") == 3
    assert pending() == 103 - BATCH_ITEMS_MAX


def test_more_keys_than_fit_a_batch_take_turns(relays: Relays) -> None:
    for number in range(5):
        flood(f"big{number}", 40)
    for number in range(20):
        flood(f"small{number}", 1)

    relays.send(3)

    assert pending("small") == 0


def test_keys_take_turns_when_only_one_entry_fits_a_batch(relays: Relays, monkeypatch: pytest.MonkeyPatch) -> None:
    set_constant(monkeypatch, "table.BODY_BYTES_MAX", 1)
    for customer in "abc":
        flood(customer, 32)

    relays.send(3)

    assert [pending(f"{customer}/") for customer in "abc"] == [31, 31, 31]


def test_an_entry_that_is_backing_off_does_not_take_its_keys_turn(relays: Relays) -> None:
    flood("waiting", 40)
    OutboxEntry.objects.update(next_attempt_at=timezone.now() + timedelta(hours=1))
    flood("big", 40)
    flood("small", 1)

    relays.send()

    assert (pending("waiting"), pending("small")) == (40, 0)


@pytest.mark.mariadb_only("counts the rows that the server reads")
def test_a_batch_does_not_read_through_a_flood(relays: Relays, monkeypatch: pytest.MonkeyPatch) -> None:
    rows_read: list[int] = []
    execute = CursorWrapper._execute

    def counter(cursor: CursorWrapper) -> int:
        with cursor.db.connection.cursor() as own:
            own.execute("SHOW SESSION STATUS WHERE Variable_name REGEXP '^Handler_(read|icp_attempts)'")
            return sum(int(value) for _, value in own.fetchall())

    def count(cursor: CursorWrapper, statement: str, *arguments: Any) -> Any:
        if "orbit_outbox_outboxentry" not in statement or not statement.startswith("SELECT"):
            return execute(cursor, statement, *arguments)
        before = counter(cursor)
        result = execute(cursor, statement, *arguments)
        rows_read.append(counter(cursor) - before)
        return result

    flood("big", 3000)
    flood("small", 1)
    debounced("old", "new")
    # Rebuild and analyze the table. The counters would include the deleted rows of earlier tests until InnoDB purges
    # them, and a transaction in any other test process delays that.
    connection.cursor().execute("OPTIMIZE TABLE orbit_outbox_outboxentry")
    monkeypatch.setattr(CursorWrapper, "_execute", count)

    relays.send(4)

    assert 0 < max(rows_read) < 300


@pytest.mark.sqlite_only("counts the steps of SQLite's virtual machine")
def test_a_batch_does_not_step_through_a_flood(relays: Relays, monkeypatch: pytest.MonkeyPatch) -> None:
    thousands: list[int] = []
    execute = CursorWrapper._execute

    def count(cursor: CursorWrapper, statement: str, *arguments: Any) -> Any:
        steps: list[None] = []
        cursor.db.connection.set_progress_handler(lambda: steps.append(None), 1000)
        try:
            return execute(cursor, statement, *arguments)
        finally:
            cursor.db.connection.set_progress_handler(None, 0)
            if "orbit_outbox_outboxentry" in statement:
                thousands.append(len(steps))

    flood("big", 5000)
    flood("small", 1)
    debounced("old", "new")
    monkeypatch.setattr(CursorWrapper, "_execute", count)

    relays.send(4)

    assert max(thousands) < 10


def test_a_queue_that_is_deleted_during_a_round_is_created_again(transactional_db, monkeypatch) -> None:
    def delete() -> None:
        queue = Queue.objects.get(name="late")
        deletion.delete_queue(operator_of(queue.namespace_id), queue.pk, actor=SYSTEM)

    relays = node_relays(monkeypatch)
    outbox.add("a", SubmitTask("late", "h", "a"))
    answers = Delivery.answers
    deletions = [delete]  # after the relay has looked the queue up
    monkeypatch.setattr(Delivery, "answers", lambda self: (deletions and deletions.pop()(), answers(self))[1])

    relays.send(2)

    assert relays.waiting() == ["a"]
