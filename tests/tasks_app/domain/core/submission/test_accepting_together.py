"""Submissions that share a transaction: from outside nothing tells them from submissions one by one."""

import time
from collections import Counter
from typing import Any

import pytest
from django.db import OperationalError, connection
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tasks_app.databases.transactions import transaction_deadline
from tasks_app.domain.core.submission import duplicates, submission
from tasks_app.domain.core.submission.submission import ItemResult, Submission, Verdict
from tasks_app.errors import OrbitError
from tasks_app.models import IdempotencyRecord, Operation
from tasks_app.observability import telemetry
from tasks_app.observability.telemetry import DATABASE_RETRIES
from tasks_app.runtime.hints import Hint
from tests.support.database_proxy import DatabaseProxy, Loss, When
from tests.support.domain.submissions import poison
from tests.support.plans import explain
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import await_lock_wait, beside, holding, together
from tests.tasks_app.conftest import Points
from tests.tasks_app.factories import Tenant, make_tenant

SERVER = pytest.mark.server_only("answers of COMMIT are lost between a client and a server")


def submissions(tenant: Tenant, *keys: str) -> list[Submission]:
    return [f.submission_of(tenant, key) for key in keys]


def accept_all(tenant: Tenant, wanted: list[Submission]) -> list[ItemResult]:
    return submission.accept_all(tenant.principal, wanted, is_over=lambda: False)


def verdict(result: ItemResult) -> str:
    """NEW or REPEATED for an accepted item, the code of a refusal, else the verdict."""
    if result.receipt is not None:
        return "REPEATED" if result.receipt.deduplicated else "NEW"
    return result.error.code if result.verdict is Verdict.REJECTED else result.verdict.value


def verdicts(results: list[ItemResult]) -> list[str]:
    return [verdict(result) for result in results]


KEYS = [f"k-{number}" for number in range(8)]


def test_the_receipts_of_a_batch_are_appended_to_the_primary_key(tenant: Tenant):
    """They are inserted in the order of their keys. Ids in another order would split pages in the middle."""
    accept_all(tenant, submissions(tenant, *reversed(KEYS)))

    assert list(IdempotencyRecord.objects.order_by("pk").values_list("idempotency_key", flat=True)) == KEYS


# -- both ways do the same


class Twin:
    """One of two tenants that are set up alike; what it is asked for names things by their place, not by their id."""

    def __init__(self, policy: str) -> None:
        self.tenant = tenant = make_tenant(policy=policy, default_priority=0 if policy == "AGED" else -2)
        self.queues = [tenant.queue_id, tenant.queue(max_unfinished=3), tenant.queue(max_unfinished=0), "0" * 32]
        self.parent = f.running(tenant, priority=4)
        f.set_quotas(tenant, max_unfinished=5)

    def submission(self, wanted: dict[str, Any]) -> Submission:
        fields = dict(wanted)
        key, queue, child_of = fields.pop("key"), fields.pop("queue"), fields.pop("child_of")
        if child_of is not None:
            fields |= {"parent_task_id": self.parent.task.task_id, "parent_fencing_token": child_of}
        return f.submission_of(self.tenant, key, queue_id=self.queues[queue], **fields)

    def rows(self) -> dict[str, list[Any]]:
        """Everything that was written, with ids and times replaced by what they mean."""
        where, params = "namespace_id = %s", [self.tenant.namespace_id]
        tasks = f.rows_of("orbit_task", f"{where} ORDER BY task_id", params)
        names: dict[Any, Any] = {task.task_id: f"task {place}" for place, task in enumerate(tasks)}
        names |= {queue_id: f"queue {place}" for place, queue_id in enumerate(self.queues)}
        names |= {row.resource_ref: row.resource_key for row in f.rows_of("orbit_resource_key", where, params)}
        names |= {self.tenant.credential_id: "credential", None: None}
        accepted_at = {task.task_id: task.created_at for task in tasks}
        return {
            "tasks": [
                (
                    names[task.queue_id], task.state, task.lane, task.priority, task.tier, task.payload, task.revision,
                    task.available_at - task.created_at, names[task.parent_task_id], names[task.resource_ref],
                    task.deadline_at and task.deadline_at - task.created_at, task.retry_mode, task.max_attempts,
                )
                for task in tasks
            ],
            "records": [
                (record.idempotency_key, names[record.task_id], names[record.queue_id], record.operation,
                 record.created_at == accepted_at[record.task_id])
                for record in f.rows_of("orbit_idempotency_record", f"{where} ORDER BY task_id", params)
                if record.idempotency_key in KEYS
            ],
            "events": [
                (names[event.task_id], event.type, event.state, event.revision, names[event.queue_id], event.data)
                for event in f.rows_of("orbit_event", f"{where} ORDER BY event_id", params)
            ],
            "audit": [
                (names[entry.object_id], entry.action, names[entry.actor], entry.revision_after)
                for entry in f.rows_of("orbit_audit_entry", f"{where} ORDER BY audit_id", params)
                if entry.object_type == "task"
            ],
            "counters": [f.queue_row(queue_id).unfinished for queue_id in self.queues[:3]],
        }  # fmt: skip


ITEM = st.fixed_dictionaries(
    {
        "key": st.sampled_from(KEYS),
        "payload": st.sampled_from(["1", "2"]),
        "queue": st.sampled_from([0, 0, 0, 1, 1, 2, 3]),
        "handler": st.sampled_from(["h", "h", "h", "other", ""]),
        "priority": st.sampled_from([None, None, 0, 5, -5, 10]),
        "delay_ms": st.sampled_from([None, None, 60_000]),
        "expires_in_ms": st.sampled_from([None, None, 5_000]),
        "resource_key": st.sampled_from([None, None, "a", "b"]),
        "child_of": st.sampled_from([None, None, "1", "99"]),
    }
)


@pytest.mark.slow
@settings(max_examples=16, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    policy=st.sampled_from(["AGED", "STRICT"]),
    rounds=st.lists(st.lists(ITEM, min_size=6, max_size=12), min_size=2, max_size=3),
)
def test_a_batch_writes_and_announces_the_same_as_single_submits(
    database: None, policy: str, rounds: list[list[dict[str, Any]]]
):
    """Repeats and conflicts, within a batch too, quotas at their edge, faults, keys, delays, parents."""
    shared, single = Twin(policy), Twin(policy)
    for items in rounds:
        told = verdicts(accept_all(shared.tenant, [shared.submission(item) for item in items]))
        alone = []
        for item in items:
            try:
                receipt = submission.accept(single.tenant.principal, single.submission(item)).receipt
                alone.append("REPEATED" if receipt.deduplicated else "NEW")
            except OrbitError as refusal:
                alone.append(refusal.code)
        assert told == alone
    assert shared.rows() == single.rows()


def test_every_task_of_a_batch_is_announced_in_order_after_the_commit(tenant: Tenant, told: list[Hint]):
    results = accept_all(tenant, submissions(tenant, *KEYS))
    assert [hint.task_id for hint in told] == [result.receipt.task_id for result in results]


# -- one fault does not spoil the others


@pytest.mark.parametrize(
    ("error", "logged"),
    [(OperationalError(1290, "read-only"), [("WARNING", False)]), (ZeroDivisionError(), [("ERROR", True)] * 3)],
)
def test_an_outage_is_logged_once_and_a_bug_with_every_traceback(tenant: Tenant, monkeypatch, caplog, error, logged):
    def fail(*_, **__):
        raise error

    monkeypatch.setattr(submission, "accept_some", fail)
    monkeypatch.setattr(telemetry, "_logged_at", {})
    caplog.clear()

    results = [verdicts(accept_all(tenant, submissions(tenant, key))) for key in KEYS[:3]]

    assert results == [["UNKNOWN"]] * 3
    assert [(record.levelname, bool(record.exc_info)) for record in caplog.records] == logged


def test_what_breaks_the_transaction_is_found_and_the_others_are_accepted(tenant: Tenant, monkeypatch):
    poison(monkeypatch, KEYS[5])
    assert verdicts(accept_all(tenant, submissions(tenant, *KEYS))) == ["NEW"] * 5 + ["UNKNOWN"] + ["NOT_ATTEMPTED"] * 2
    assert len(f.rows_of("orbit_task")) == 5


@pytest.mark.server_only("a row lock of somebody else is a server's")
def test_a_key_that_somebody_holds_stops_its_item_and_none_before_it(tenant: Tenant):
    f.submit(tenant, key=KEYS[2])
    ends_at = time.monotonic() + 4  # MySQL ends a lock wait up to a second late.
    with holding("orbit_idempotency_record", "idempotency_key = %s", [KEYS[2]]), transaction_deadline(ends_at):
        wanted = submissions(tenant, *KEYS[:4])
        results = submission.accept_all(tenant.principal, wanted, is_over=lambda: time.monotonic() >= ends_at)
    assert verdicts(results) == ["NEW", "NEW", "UNKNOWN", "NOT_ATTEMPTED"]


@pytest.mark.server_only("SQLite admits one writer")
def test_places_that_another_takes_meanwhile_are_reported_exactly(tenant: Tenant, points: Points):
    """The batch has read that there is room; a submit takes a place before the batch comes to the counter."""
    f.submit(tenant)
    f.change_queue(tenant, max_unfinished=4)
    other, resume = points.pause("accept.before_commit", lambda: f.submit(tenant))
    batch = beside(lambda: accept_all(tenant, submissions(tenant, *KEYS[:4])))
    await_lock_wait()
    resume()
    other.result()
    assert verdicts(batch.result()) == ["NEW", "NEW", "QUEUE_FULL", "QUEUE_FULL"]


def test_two_batches_with_the_same_keys_in_opposite_order_do_not_wait_in_a_circle(tenant: Tenant):
    f.submit(tenant)  # the handler's row exists
    deadlocks = DATABASE_RETRIES.labels(code="40P01" if connection.vendor == "postgresql" else "1213")._value
    before = deadlocks.get()
    for round_ in range(10):
        keys = [f"{round_}-{number}" for number in range(16)]
        assert told_together(tenant, keys, keys[::-1]) == {"NEW": 16, "REPEATED": 16}
    assert len(f.rows_of("orbit_task")) == 1 + 160
    assert deadlocks.get() == before


def told_together(tenant: Tenant, *batches_of_keys: list[str]) -> Counter[str]:
    """What the items of batches that are sent at the same moment are told."""
    sent = [submissions(tenant, *keys) for keys in batches_of_keys]
    outcomes: list[Any] = together([lambda one=one: accept_all(tenant, one) for one in sent])
    return Counter(verdict for results in outcomes for verdict in verdicts(results))


# -- the answer of a shared COMMIT is lost


@SERVER
@pytest.mark.parametrize("when", When)
def test_a_lost_answer_is_resolved_for_every_item_by_its_key(tenant: Tenant, proxy: DatabaseProxy, when: When):
    f.submit(tenant)
    proxy.lose(Loss(when))
    results = accept_all(tenant, submissions(tenant, *KEYS))
    assert [commit.committed for commit in proxy.lost] == [when is When.AFTER]
    assert verdicts(results) == ["REPEATED" if when is When.AFTER else "NEW"] * len(KEYS)
    recorded = {row.idempotency_key: row.task_id for row in f.rows_of("orbit_idempotency_record")}
    assert [recorded[key] for key in KEYS] == [result.receipt.task_id for result in results if result.receipt]


@SERVER
@pytest.mark.parametrize("when", When)
def test_where_nothing_can_be_learned_every_item_of_the_transaction_is_unknown(
    tenant: Tenant, proxy: DatabaseProxy, when: When, monkeypatch: pytest.MonkeyPatch
):
    f.submit(tenant)
    monkeypatch.setattr(submission, "PAYLOAD_BYTES_MAX", 5 * len('{"n": 1}'))  # five items a transaction
    proxy.lose(Loss(when, then=proxy.refuse))
    assert verdicts(accept_all(tenant, submissions(tenant, *KEYS))) == ["UNKNOWN"] * 5 + ["NOT_ATTEMPTED"] * 3
    proxy.refuse(False)
    again = verdicts(accept_all(tenant, submissions(tenant, *KEYS)))
    assert again == (["REPEATED"] * 5 if when is When.AFTER else ["NEW"] * 5) + ["NEW"] * 3


@SERVER
@pytest.mark.parametrize("count", [1, 3])
def test_a_credential_that_ends_before_the_lookup_gets_no_claim_that_nothing_was_accepted(
    tenant: Tenant, proxy: DatabaseProxy, count: int, monkeypatch: pytest.MonkeyPatch
):
    f.submit(tenant)
    proxy.lose(Loss(When.AFTER))
    monkeypatch.setattr(telemetry, "commit_outcome_unknown", lambda: f.revoke(tenant))
    assert verdicts(accept_all(tenant, submissions(tenant, *KEYS[:count]))) == ["UNKNOWN"] * count
    assert len(f.rows_of("orbit_task")) == 1 + count


# -- what it costs


@pytest.mark.mariadb_only("only InnoDB locks the rows that a scan passes")
@pytest.mark.parametrize("records", [1, 1000])
def test_the_keys_are_looked_up_one_by_one_in_their_index(tenant: Tenant, records: int):
    """A scan would wait for keys that other requests are writing."""
    accept_all(tenant, submissions(tenant, *(f"n{number}" for number in range(records))))
    keys = [f"n{number}" for number in range(32)]
    with f.reading() as tx:
        query = duplicates.records_query(tx, tenant.namespace_id, Operation.TASK_SUBMIT, keys)
    (line,) = explain(*query)
    assert line["key"] == "idempotency_key_unique"
    rows = min(records, 32) if tx.connection.mysql_is_mariadb else 32  # MySQL estimates one for each key
    assert (line["type"], int(line["rows"])) == ("range", rows)
