"""ORBIT_RETAIN_SUCCEEDED: what is deleted early, and what must stay."""

import dataclasses
from ipaddress import ip_network

import pytest

from orbit_project.config.configuration import ConfigurationError
from tasks_app import ids
from tasks_app.contract.idempotency_keys import new_direct_key, new_outbox_key
from tasks_app.contract.rulings import Report
from tasks_app.domain import audit, retention
from tasks_app.domain.controls import replays
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.core.submission.submission import accept_some
from tasks_app.domain.queries.event_feed import read_feed
from tasks_app.domain.recovery import lost_tasks
from tasks_app.domain.recovery.period import has_lost
from tasks_app.domain.retention import batches, kind, succeeded_tasks
from tasks_app.domain.upkeep import checks, row_checks
from tasks_app.models import AuditEntry
from tests.support.domain import webhooks
from tests.support.domain.retention import count, finished, prune, retain, upgrade
from tests.support.domain.retention import in_days as in_days
from tests.support.domain.retention import receipts_may_outlive_tasks as receipts_may_outlive_tasks
from tests.support.receiver import Receiver
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller

EVERYTHING = {"task", "attempt", "event", "idempotency_record", "audit"}
row_checks.register_checks()


def stored() -> set[str]:
    tables = {name for name in EVERYTHING - {"audit"} if count(f"orbit_{name}")}
    return tables | ({"audit"} if AuditEntry.objects.filter(action="task.submit").exists() else set())


@pytest.mark.parametrize(
    ("is_upgraded", "given", "days", "left"),
    [
        (False, {}, 7, set()),
        (True, {}, 30, {"idempotency_record"}),
        (True, {"SUCCEEDED": 2}, 2, set()),
        (False, {"SUCCEEDED": 60}, 60, set()),
        (False, {"TASKS": 40, "EVENTS": 40}, 40, {"idempotency_record"}),
        (False, {"TASK_LOGS": 14}, 14, set()),
        (False, {"EVENTS": 30, "RECEIPTS": 90, "AUDIT": 400}, 7, {"event", "idempotency_record", "audit"}),
    ],
)
def test_a_succeeded_task_goes_with_its_history(tenant, in_days, settings, is_upgraded, given, days, left):
    finished(tenant, key=new_direct_key())
    if is_upgraded:
        upgrade()
    retain(settings, **given)
    in_days(days - 0.01, prune)
    assert stored() == EVERYTHING
    in_days(days + 0.01, prune)
    assert stored() == left


def test_successes_cannot_outlast_other_tasks(settings):
    with pytest.raises(ConfigurationError, match="ORBIT_RETAIN_SUCCEEDED: expected at most ORBIT_RETAIN_TASKS"):
        retain(settings, SUCCEEDED=8, TASKS=7)


def test_a_callers_key_still_deduplicates_and_is_no_fault(tenant, in_days, settings):
    tasks = {key: finished(tenant, key=key) for key in ("mine", "orbit-direct:42", f"app:{'a' * 32}")}
    in_days(8, prune)
    retain(settings, SUCCEEDED=20)
    assert {key: f.submit(tenant, key=key) for key in tasks} == tasks
    assert count("orbit_task") == 0
    assert [finding for name in checks.names() for finding in checks.run_check(name)] == []

    f.execute("DELETE FROM orbit_task WHERE task_id = %s", [finished(tenant)])
    assert len(list(checks.run_check("receipts"))) == 1


def test_failures_unknown_outcomes_and_operators_actions_keep_their_periods(tenant, in_days):
    f.cancel(tenant, f.submit(tenant, key=new_direct_key()))
    replays.replay(tenant.principal, finished(tenant, Report.FAILED, key=new_direct_key()), key="again")
    f.finish(f.run_one(tenant))
    f.lose(unknown := f.running(tenant, key=new_direct_key()))
    f.reconcile(tenant, unknown, Decision.SUCCEEDED)
    accept_some(tenant.principal, [dataclasses.replace(f.submission_of(tenant), actor=audit.command("submit"))])
    f.finish(f.run_one(tenant))
    with f.nothing_changes():
        in_days(29.9, prune)
    in_days(89, prune)
    assert count("orbit_idempotency_record") == 5


def test_a_child_stays_as_long_as_its_waiting_parent(tenant, in_days):
    parent = f.running(tenant, retry=f.SAFE_AT_ONCE)
    f.submit_child(tenant, parent)
    f.finish(f.run_one(tenant))
    f.wait(parent, children=True)
    in_days(8, prune)
    assert count("orbit_task") == 2
    f.finish(f.run_one(tenant, supports_steps=True))
    in_days(14.9, prune)
    assert count("orbit_task") == 2
    in_days(15.1, prune)
    assert count("orbit_task") == 0


@pytest.mark.parametrize("reports", [(Report.FAILED, Report.SUCCEEDED), (Report.SUCCEEDED, Report.FAILED)])
def test_a_failed_task_keeps_its_parent_and_its_children(tenant, in_days, reports):
    f.submit_child(tenant, parent := f.running(tenant))
    for offer, report in zip((f.run_one(tenant), parent), reports, strict=True):
        f.finish(offer, report, retryable=False)
    in_days(29, prune)
    assert count("orbit_task") == 2


def test_a_task_stays_until_its_webhook_has_reported_it(tenant, in_days, settings):
    settings.ORBIT = dataclasses.replace(settings.ORBIT, webhook_networks=(ip_network("127.0.0.0/8"),))
    with Receiver() as receiver:
        webhooks.make(tenant, receiver.url)
        finished(tenant)
        in_days(8, prune)
        webhooks.deliver_due()
        assert [got.document["data"]["handler"] for got in receiver.got] == ["h"]
    assert prune("succeeded") == {"succeeded": 1}


def test_a_late_reader_of_the_feed_finds_what_on_settled_needs(tenant, in_days):
    finished(tenant)
    f.lose(unknown := f.running(tenant))
    f.reconcile(tenant, unknown, Decision.SUCCEEDED)
    position = read_feed(tenant.principal, after=0, limit=1).next_position
    in_days(29, prune)
    events = read_feed(tenant.principal, after=position, limit=10).events
    assert {event.task_id for event in events} == {f.row(unknown).task_id}
    assert events[-1].type == "RECONCILED"


def test_a_recovery_tells_a_deleted_task_from_a_lost_one(tenant, in_days):
    key = new_outbox_key()
    deleted = lost_tasks.Entry(tenant.namespace_id, key, "{}", finished(tenant, key=key), f.now())
    lost = deleted._replace(key=new_outbox_key(), task_id=ids.new_id(f.now()))
    pending = deleted._replace(key=new_outbox_key(), task_id="")
    in_days(20, prune)
    assert succeeded_tasks.release_generated_keys(tenant.principal, [deleted.key, lost.key]).keys == [deleted.key]
    assert list(lost_tasks.missing([deleted, lost, pending])) == [lost, pending]
    assert (has_lost(deleted.task_id), has_lost(lost.task_id)) == (False, True)


def test_only_a_credential_of_its_queue_releases_a_key(tenant, in_days):
    finished(tenant, key=(key := new_outbox_key()))
    in_days(8, prune)
    callers = [Caller.of(f.make_tenant()), Caller.of(tenant, queue_ids=[f.make_queue(tenant)]), Caller.of(tenant)]
    answers = [caller.post("/v1/outbox:release", {"keys": [key, "键"]}).expect(200).data for caller in callers]
    assert [answer["keys"] for answer in answers] == [[], [], [key]]


def test_kept_rows_are_read_again_only_twice_a_day(tenant, in_days, monkeypatch):
    unfinished, loop, read = f.submit(tenant), retention.Retention(sleep=lambda seconds: None), []
    oldest = kind.oldest_rows

    def watched(*arguments):
        rows, last = oldest(*arguments)
        read.extend(row[0] for row in rows)
        return rows, last

    monkeypatch.setattr(kind, "oldest_rows", watched)
    for days, reads in ((8, 1), (8.4, 1), (8.6, 2)):
        in_days(days)
        while loop.step():
            pass
        assert read.count(unfinished) == reads


def behind() -> list[str]:
    return [kind.name for kind in retention.kinds() if retention.is_behind(kind)]


def test_kept_failures_do_not_hide_overdue_successes(tenant, in_days, monkeypatch):
    monkeypatch.setattr(batches, "READ_SIZES", (2,))
    for day, report in enumerate((Report.FAILED, Report.FAILED, Report.SUCCEEDED, Report.SUCCEEDED), start=1):
        in_days(day)
        finished(tenant, report)
    in_days(10.5, prune)
    in_days(11.9)
    assert "succeeded" not in behind()
    in_days(12.1)
    assert "succeeded" in behind()


def test_a_task_whose_replay_was_just_deleted_is_not_overdue(tenant, in_days):
    failed = finished(tenant, Report.FAILED)
    in_days(3)
    replays.replay(tenant.principal, failed, key="again")
    f.finish(f.run_one(tenant))
    in_days(33.1, prune)
    assert (count("orbit_task"), behind()) == (1, [])
