"""What a transaction sees of another that has not committed yet. The engines' own locks differ in this."""

from functools import partial

import pytest
from django.db import OperationalError, connection

from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.controls import bulk_replay
from tasks_app.domain.core.submission import admission
from tasks_app.domain.limits import resource_keys
from tasks_app.domain.workflows import signals
from tasks_app.errors import IdempotencyConflict, InvalidArgument
from tasks_app.models import ResourceKey
from tasks_app.states import TaskState
from tests.support.domain.submissions import kinds
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import Actor, await_lock_wait, beside, holding
from tests.tasks_app.conftest import Points
from tests.tasks_app.factories import Tenant

pytestmark = pytest.mark.server_only("SQLite admits one writer")


def test_the_lookup_after_a_lost_commit_waits_for_its_inserts(tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    late_commits: list[Actor] = []

    def commit_late() -> None:
        session, connection.connection = connection.connection, None
        patch.undo()
        late_commits.append(beside(lambda: (await_lock_wait(), session.cursor().execute("COMMIT"), session.close())))
        raise OperationalError(2013, "Lost connection")

    def insert(tx: Tx) -> None:
        ResourceKey.objects.create(pk=1, namespace_id=tenant.namespace_id, resource_key="k")

    def is_stored(tx: Tx) -> bool:
        return ResourceKey.objects.select_for_update().filter(pk=1).first() is not None

    with monkeypatch.context() as patch:
        patch.setattr(connection, "_commit", commit_late)
        assert run_transaction(insert, on_unknown=lambda: run_transaction(is_stored))
    late_commits[0].result()


def test_a_repeat_is_not_refused_while_the_first_submit_may_still_commit(tenant: Tenant, points: Points, monkeypatch):
    """The deadline passes between the two submits."""
    f.submit(tenant)
    submit = partial(f.accept, tenant, key="k")
    first, resume = points.pause("accept.before_commit", submit)
    monkeypatch.setattr(admission, "time_fault", lambda *args: InvalidArgument("the deadline has passed"))

    repeat = beside(submit)
    await_lock_wait()
    resume()

    assert kinds([first.outcome(), repeat.outcome()]) == {"new": 1, "repeated": 1}


def test_a_signal_waits_for_an_uncommitted_one_with_the_same_key(tenant: Tenant, points: Points):
    """The second goes to another task, so no row lock makes it wait."""
    ended, waiting = f.in_state(tenant, TaskState.CANCELED), f.submit(tenant)
    send = partial(signals.signal, tenant.principal, name="go", payload="null", key="k", actor=SYSTEM)
    first, resume = points.pause("signal.before_commit", partial(send, waiting))

    second = beside(partial(send, ended))
    await_lock_wait()
    resume()

    first.result()
    assert isinstance(second.outcome(), IdempotencyConflict)


def test_a_repeated_bulk_replay_waits_for_the_first_selection(tenant: Tenant, points: Points, monkeypatch):
    dead = f.id_of(f.in_state(tenant, TaskState.FAILED))
    criteria = bulk_replay.ReplayCriteria(tenant.queue_id)
    replay = partial(bulk_replay.replay_many, tenant.principal, criteria, key="k", is_over=lambda: False)
    first, resume = points.pause("replay_many.before_commit", replay)
    monkeypatch.delattr(bulk_replay, "_select")  # The repeat must not select again.

    repeat = beside(replay)
    await_lock_wait()
    resume()

    assert [item.source_task_id for item in first.result() + repeat.result()] == [dead, dead]


def test_a_resource_limit_that_changed_during_the_wait_for_the_key_applies(tenant: Tenant):
    resource_ref = f.row(f.submit(tenant, resource_key="k")).resource_ref
    with holding("orbit_resource_key", "resource_ref = %s", [resource_ref]):
        waiter = beside(lambda: run_transaction(lambda tx: resource_keys.free_permits(tx, resource_ref)))
        await_lock_wait()
        f.execute("UPDATE orbit_namespace SET resource_limit = 3")

    assert waiter.result() == 3


def test_the_clock_advances_within_a_transaction(database: None):
    earlier, later = run_transaction(lambda tx: [tx.row(*tx.now_query()) for _ in range(2)])
    assert earlier < later
