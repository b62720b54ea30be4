"""The server's `orbit_recover`. Each test's database stands for a backup that was just restored."""

import io
import json
from dataclasses import replace
from importlib import import_module

import pytest
from django.apps import apps
from django.core.management import CommandError, call_command
from django.db import connection

from lifecycle_app.domain.ownership import Owner, beat
from orbit_project.management.commands.orbit_recover import Command
from tasks_app import ids
from tasks_app.contract.fingerprints import OUTBOX_VARIABLE, Fingerprint
from tasks_app.contract.outbox.exports import ExportedEntry, write_export
from tasks_app.contract.rulings import Report
from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.alerts.problems import incidents_needing_person
from tasks_app.domain.controls import replays
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.core.records import references
from tasks_app.domain.core.records.origins import new_origin
from tasks_app.domain.core.submission import outbox_requests, submission
from tasks_app.domain.inquiries import answering, asking
from tasks_app.domain.plans import firing
from tasks_app.domain.queries import event_feed
from tasks_app.domain.recovery import lost_tasks, recovery
from tasks_app.domain.recovery.period import has_lost
from tasks_app.domain.unknown import open_incidents
from tasks_app.domain.upkeep.copies import CopyGuard
from tasks_app.domain.workflows import children
from tasks_app.errors import FailedPrecondition, InvalidArgument
from tasks_app.instants import format_rfc3339
from tasks_app.models import DatabaseIdentity, Inquiry, Namespace, Operation, Queue, Task, TaskTag
from tasks_app.rules.attempt_items import Answer, Declaration, StepEvent
from tasks_app.rules.inquiries import Reply, Respondent
from tasks_app.runtime.readiness import DatabaseHeld
from tasks_app.states import UNFINISHED, Finding
from tasks_app.states import TaskState as S
from tests.support.domain import plans
from tests.support.domain.consistency import assert_sound
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller
from tests.tasks_app.factories import SAFE, SAFE_AT_ONCE, SECOND

HOUR = 3600 * SECOND
RETRY = {"mode": "SAFE", "max_attempts": 3}


@pytest.fixture(autouse=True)
def no_nodes_to_wait_for(monkeypatch):
    monkeypatch.setattr(recovery, "CHECK_SECONDS", 0)


@pytest.fixture
def outbox(tenant, tmp_path):
    """Writes entries to a file, and returns the option that names it."""

    def export(*entries: ExportedEntry) -> str:
        namespace = Namespace.objects.get(pk=tenant.namespace_id)
        with (tmp_path / "outbox").open("w") as file:
            write_export(file, entries)
        return f"--outbox={namespace.application.name}/{namespace.name}={tmp_path / 'outbox'}"

    return export


def entry(key: str, *, ago: int = HOUR, is_sent: bool = True, **members) -> ExportedEntry:
    request = {"queue": "new", "handler": "h", "handler_version": "1", "payload_version": "1", "payload": key}
    at = f.now() - ago
    return ExportedEntry(key, json.dumps(request | members), ids.new_id(at) if is_sent else "", format_rfc3339(at))


def recover(*arguments: str) -> str:
    call_command(Command(), *arguments, stdout=(output := io.StringIO()))
    return output.getvalue()


def recover_and_resume(*arguments: str) -> None:
    recover(*arguments)
    recover("--resume")


def is_in_doubt(task) -> bool:
    return (f.state(task), f.row(task).error_code) == (S.UNKNOWN, "RESTORED")


def next_attempt(tenant):
    offer = f.claim_one(tenant, supports_steps=True)
    f.start_knowing_steps(tenant, offer)
    return offer


@pytest.mark.parametrize("state", sorted(UNFINISHED))
def test_an_unsafe_task_runs_only_after_a_decision_and_with_a_higher_token(tenant, state):
    task = f.in_state(tenant, state, resource_key="k", fairness_key="customer")
    f.due(task, seconds_ago=1)
    second = f.submit(tenant, resource_key="k")
    recover_and_resume()
    assert is_in_doubt(task) and is_in_doubt(second)
    assert_sound()

    f.reconcile(tenant, task, Decision.RETRY)
    f.reconcile(tenant, second, Decision.SUCCEEDED)
    assert f.run_one(tenant).task.fencing_token > 1_000_000
    assert_sound()


@pytest.mark.parametrize("code", ["NO_ANSWER", None])
def test_a_doubt_from_before_the_backup_stays_visible(tenant, code):
    doubted, running = f.running(tenant), f.running(tenant)
    if code is None:
        f.lose(doubted)
    else:
        f.finish(doubted, Report.UNKNOWN, error_code=code)
    original = json.loads(f.row(doubted).error or "null")
    recover()
    assert "already unknown" not in f.row(running).error
    recover("--again")

    error = json.loads(f.row(doubted).error)
    assert is_in_doubt(doubted) and "already unknown before the backup" in error["message"]
    assert error.get("cause") == original
    assert_sound()


def incidents(tenant) -> dict[str, set[str]]:
    found = open_incidents([tenant.namespace_id])
    return {incident.cause: {task.task_id for task in incident.tasks} for incident in found}


def test_tasks_that_may_have_taken_effect_before_the_backup_have_their_own_incident(tenant):
    lost, reported, running, retried = (f.running(tenant) for _ in range(4))
    f.lose(lost)
    f.finish(reported, Report.UNKNOWN, error_code="NO_ANSWER")
    f.lose(retried)
    f.reconcile(tenant, retried, Decision.RETRY)
    waiting = f.submit(tenant)

    recover()

    assert incidents(tenant) == {
        "BEFORE_BACKUP": {f.id_of(lost), f.id_of(reported), f.id_of(running)},
        "RESTORED": {f.id_of(retried), waiting},
    }


def test_a_step_that_is_reached_after_the_restore_is_in_doubt_only_because_of_it(tenant):
    f.step(inside := f.running(tenant, retry=SAFE), "pay", StepEvent.BEGUN)
    before = f.running(tenant, retry=SAFE)
    recover_and_resume()

    f.step(next_attempt(tenant), "pay", StepEvent.BEGUN)

    assert incidents(tenant) == {"BEFORE_BACKUP": {f.id_of(inside)}, "RESTORED": {f.id_of(before)}}


@pytest.mark.parametrize("options", [{}, {"retry": SAFE}])
def test_an_attempt_that_a_recovery_ends_names_the_restore(tenant, options):
    f.running(tenant, **options)
    recover()
    (attempt,) = f.rows_of("orbit_attempt")
    assert json.loads(attempt.error or "{}").get("code") == "RESTORED"


def test_the_report_leaves_out_operation_intents_if_the_backup_has_none(tenant):
    assert "Operation intents" not in recover()


@pytest.mark.smoke
def test_safe_tasks_run_again_after_the_resume_and_earlier_pauses_stay(tenant):
    running = f.running(tenant, retry=replace(SAFE, max_attempts=1))
    reserved = f.reserved(tenant, retry=SAFE)
    f.pause(tenant, paused := f.make_queue(tenant))
    recover()
    assert f.claim_ids(tenant) == []
    assert f.finish(running).answer is Answer.LOST

    recover("--resume")
    assert {f.id_of(offer) for offer in f.run_all(tenant, 5)} == {f.id_of(running), f.id_of(reserved)}
    assert f.queue_row(paused).paused
    assert_sound()


def test_a_task_that_was_not_due_is_in_doubt_only_if_it_could_be_woken(tenant):
    f.wait(signaled := f.running(tenant), "approved")
    f.wait(sleeping := f.running(tenant), until=f.now() + HOUR)
    delayed = f.submit(tenant, delay_ms=3_600_000)
    recover()
    f.come_due(delayed)
    assert is_in_doubt(signaled)
    assert (f.state(sleeping), f.state(delayed)) == (S.SCHEDULED, S.READY)


def test_a_lost_task_returns_with_its_tags(outbox):
    lost = entry("lost", tags=["order:22"])
    recover(outbox(lost))
    assert TaskTag.objects.get(tag="order:22").task_id == lost.task_id


def test_the_kept_and_lost_tasks_of_a_sequence_are_in_doubt_in_their_order(tenant, outbox):
    kept, lost = f.submit_many(tenant, 2, sequence_key="k"), [entry(key, sequence_key="k") for key in "ab"]
    recover_and_resume(outbox(*lost))
    tasks = [*kept, *(one.task_id for one in lost)]
    for head in tasks:
        f.sweep()
        assert list(filter(is_in_doubt, tasks)) == [head]
        assert_sound()
        f.reconcile(tenant, head, Decision.SUCCEEDED)


def test_a_delayed_pending_entry_stays_ahead_in_its_sequence(outbox):
    pending = {"is_sent": False, "sequence_key": "k", "retry": RETRY}
    recover(outbox(entry("a", delay_ms=86_400_000, **pending), entry("b", **pending)))
    assert [task.state for task in Task.objects.all()] == [S.SCHEDULED] * 2


def test_a_task_in_doubt_behind_the_head_cannot_be_retried_before_its_turn(tenant):
    head, second = f.submit_many(tenant, 2, sequence_key="k")
    recover_and_resume()
    f.expire(second)
    with f.refused(FailedPrecondition, "earlier task of its sequence"):
        f.reconcile(tenant, second, Decision.RETRY)
    f.reconcile(tenant, head, Decision.SUCCEEDED)
    assert f.reconcile(tenant, second, Decision.RETRY).state is S.READY
    assert_sound()


def test_each_once_step_needs_one_decision(tenant):
    task = f.running(tenant, retry=SAFE_AT_ONCE)
    f.step(task, "refused", StepEvent.BEGUN)
    f.step(task, "refused", StepEvent.UNDONE)
    f.step(task, "open", StepEvent.BEGUN)
    recover_and_resume()

    for decided, following in (("open", "refused"), ("refused", "new"), ("new", "last")):
        assert is_in_doubt(task)
        assert json.loads(f.row(task).error)["details"]["step"] == decided
        f.reconcile(tenant, task, Decision.RETRY)
        attempt = next_attempt(tenant)
        assert f.step(attempt, decided, StepEvent.BEGUN).answer is Answer.RECORDED
        assert f.step(attempt, decided).answer is Answer.RECORDED
        assert f.step(attempt, following, StepEvent.BEGUN).answer is Answer.LOST
    f.reconcile(tenant, task, Decision.CONTINUE, step="last")
    assert f.finish(next_attempt(tenant)).state is S.SUCCEEDED
    assert_sound()


def test_the_unsafe_descendants_of_a_repeated_task_are_in_doubt_when_they_are_due(tenant):
    f.submit(tenant, retry=SAFE)
    recover_and_resume()
    parent = f.run_one(tenant)
    child, delayed = f.submit_child(tenant, parent), f.submit_child(tenant, parent, delay_ms=3_600_000)
    f.submit_child(tenant, parent, retry=SAFE)
    grandchild = f.submit_child(tenant, f.run_one(tenant), resource_key="k", fairness_key="customer")
    assert f.state(delayed) is S.SCHEDULED
    f.come_due(delayed)
    assert all(map(is_in_doubt, (child, delayed, grandchild)))
    assert f.state(f.submit_child(tenant, f.running(tenant))) is S.READY
    assert_sound()


def child_entry(key: str, parent_id: str, **members) -> ExportedEntry:
    """What `outbox.submit(key, context.child(...))` writes."""
    return entry(key, parent_task_id=parent_id, parent_fencing_token="1", **members)


@pytest.mark.parametrize("is_parent_lost", [False, True])
def test_a_lost_child_returns_to_its_parent(tenant, outbox, is_parent_lost):
    inherited = {"priority": 7, "fairness_key": "customer", "sensitive": True}
    lost = [entry("parent", retry=RETRY, **inherited)] if is_parent_lost else []
    parent_id = lost[0].task_id if lost else f.submit(tenant, retry=SAFE, **inherited)
    child = child_entry("child", parent_id)

    recover(outbox(*lost, child))

    row = f.row(child.task_id)
    assert (row.parent_task_id, row.priority, row.fairness_key, row.is_sensitive) == (parent_id, 7, "customer", True)
    assert children.count_unfinished(parent_id).unknown == 1
    assert relay(tenant, child) == child.task_id
    assert_sound()


def test_a_lost_child_returns_to_a_parent_in_a_later_outbox(tenant, outbox, tmp_path):
    earlier, root = (entry(key, retry=RETRY, sequence_key="s", fairness_key="customer") for key in ("earlier", "root"))
    parent = child_entry("parent", root.task_id, retry=RETRY, sensitive=True)
    child = child_entry("child", parent.task_id)
    first = outbox(child, parent) + "-first"
    (tmp_path / "outbox").rename(tmp_path / "outbox-first")

    recover(first, outbox(earlier, root))

    row = f.row(child.task_id)
    assert (row.parent_task_id, row.fairness_key, row.is_sensitive) == (parent.task_id, "customer", True)
    assert f.row(parent.task_id).parent_task_id == root.task_id
    assert f.state(earlier.task_id) is S.READY and f.state(root.task_id) is not S.READY
    assert_sound()


def test_a_lost_child_without_its_parent_is_sensitive_because_the_parent_may_have_been(tenant, outbox):
    orphan = child_entry("orphan", "0" * 32)

    recover(outbox(orphan))

    assert f.row(orphan.task_id).is_sensitive
    assert relay(tenant, orphan) == orphan.task_id
    assert_sound()


def test_a_parent_waits_for_its_lost_child_that_was_not_due(tenant, outbox):
    parent_id = f.submit(tenant, retry=SAFE)
    child = child_entry("child", parent_id, delay_ms=7_200_000)
    recover_and_resume(outbox(child))

    f.wait(f.run_one(tenant), children=True)
    f.come_due(child.task_id)

    assert (f.state(parent_id), f.state(child.task_id)) == (S.SCHEDULED, S.READY)


def test_a_lost_child_returns_alone_if_its_namespace_lacks_the_parent(outbox):
    orphans = [child_entry("gone", "0" * 32), child_entry("foreign", f.submit(f.make_tenant()))]

    recover(outbox(*orphans))

    assert [f.row(one.task_id).parent_task_id for one in orphans] == [None, None]
    assert_sound()


def answer_as_atomic(tenant, task, finding: Finding) -> None:
    handlers = {f.row(task).handler_ref: Declaration(is_atomic=True)}
    worker = Respondent(tenant.credential_id, "worker", (f.row(task).queue_id,), handlers)
    answering.answer(worker, Reply(f.id_of(task), asking.take(worker).call, finding))


@pytest.mark.parametrize("ending", [S.CANCELED, S.EXPIRED])
@pytest.mark.parametrize("finding", [Finding.DONE, Finding.NOT_DONE, None])
def test_a_task_that_ends_before_its_rerun_succeeds_if_it_had_committed(tenant, ending, finding):
    task = f.submit(tenant, retry=SAFE)
    recover()
    if ending is S.CANCELED:
        f.cancel(tenant, task)
    else:
        f.expire(task)
    recover("--again")
    assert f.state(task) is S.UNKNOWN and not incidents_needing_person(tenant.namespace_id)
    if finding is None:
        asking.close_undeclared(run_transaction(asking.due_subjects))
    else:
        answer_as_atomic(tenant, task, finding)
    assert f.state(task) is (S.SUCCEEDED if finding is Finding.DONE else ending)
    assert_sound()


def test_a_debounced_task_that_had_committed_is_not_superseded(tenant, outbox):
    older, newer = (entry(key, retry=RETRY, debounce={"key": "k", "wait_ms": 1000}) for key in ("older", "newer"))
    recover(outbox(older, newer))
    answer_as_atomic(tenant, older.task_id, Finding.DONE)
    assert (f.state(older.task_id), f.row(older.task_id).superseded_by) == (S.SUCCEEDED, None)


@pytest.mark.parametrize("batch_entries", [1, 100])
def test_calls_that_shared_a_unique_task_share_it_again(tenant, outbox, monkeypatch, batch_entries):
    monkeypatch.setattr(lost_tasks, "BATCH_ENTRIES", batch_entries)
    first, later = entry("first", unique_key="k"), entry("later", unique_key="k")
    joined = entry("joined", unique_key="k")._replace(task_id=first.task_id)
    recover(outbox(first, later, joined, entry("pending", is_sent=False, unique_key="k")))
    receipts = {row.idempotency_key: row.task_id for row in f.rows_of("orbit_idempotency_record")}
    assert receipts["first"] == receipts["joined"] == first.task_id
    assert receipts["later"] == later.task_id != receipts["pending"]  # A call never joins an UNKNOWN task.
    assert is_in_doubt(first.task_id) and is_in_doubt(later.task_id)
    assert_sound()


def relay(tenant, call: ExportedEntry) -> str:
    request = outbox_requests.submission_of(tenant.principal, {}, call.key, call.request)
    return submission.accept(tenant.principal, request).receipt.task_id


def test_what_a_repeated_task_enqueues_is_treated_like_its_children(tenant):
    f.submit(tenant, retry=SAFE)
    recover_and_resume()
    token = f.run_one(tenant).task.fencing_token
    calls = {"unsafe": {}, "unique": {"unique_key": "k"}, "delayed": {"delay_ms": 3_600_000}, "safe": {"retry": RETRY}}
    unsafe, unique, delayed, safe = (relay(tenant, entry(key, restore_token=str(token), **calls[key])) for key in calls)
    f.come_due(delayed)
    assert all(map(is_in_doubt, (unsafe, unique, delayed)))
    assert (f.state(safe), f.row(safe).fencing_token) == (S.READY, token)
    assert relay(tenant, entry("unsafe")) == unsafe
    assert f.row(relay(tenant, entry("future", restore_token="9" * 16))).fencing_token <= f.now()
    assert_sound()


@pytest.mark.parametrize("token", ["", "7", "0" * 16, "9" * 17, "x" * 16])
def test_a_restore_token_must_come_from_a_recovery(tenant, token):
    with pytest.raises(InvalidArgument, match="restore_token: must be the 16-digit"):
        relay(tenant, entry("wrong", restore_token=token))


@pytest.mark.parametrize("has_receipt", [True, False])
def test_a_shared_task_returns_as_the_call_that_created_it(tenant, outbox, monkeypatch, has_receipt):
    monkeypatch.setattr(lost_tasks, "BATCH_ENTRIES", 1)
    joined, creator = (entry(key, is_sent=False, unique_key="k") for key in ("joined", "creator"))
    # This is an id that Orbit gave the call, with an earlier time, so that the database has no such task.
    task_id = ids.id_floor(f.now() - HOUR)[:16] + relay(f.make_tenant(), creator)[16:]

    report = recover(outbox(joined._replace(task_id=task_id), creator._replace(task_id=task_id if has_receipt else "")))

    task = Task.objects.get(namespace_id=tenant.namespace_id)
    origin = new_origin(tenant.namespace_id, Operation.TASK_SUBMIT.value, "creator", f.row(task_id).created_at)
    assert (task.payload, task.origin) == ('"creator"', origin)
    assert relay(tenant, joined) == relay(tenant, creator) == task_id
    assert "from outboxes: 1\n" in report
    assert_sound()


def test_a_call_that_joined_a_task_in_the_backup_gets_its_receipt_back(tenant, outbox):
    task_id = relay(tenant, entry("creator", unique_key="k"))
    joined = entry("joined", unique_key="k", expires_in_ms=1)._replace(task_id=task_id)

    assert "from outboxes: 0\n" in recover(outbox(joined))

    f.reconcile(tenant, task_id, Decision.SUCCEEDED)
    assert references.resolve(tenant.namespace_id, references.reference_of("joined")) == task_id
    assert relay(tenant, joined) == task_id
    assert_sound()


def test_alerts_wait_for_workers_from_the_first_start_of_a_node(tenant):
    f.submit(tenant)
    recover()
    long_ago = f.now() - HOUR
    Inquiry.objects.update(opened_at=long_ago, due_at=long_ago)
    beat(Owner("first"), roles="workers")
    assert not incidents_needing_person(tenant.namespace_id)
    Inquiry.objects.update(due_at=long_ago + SECOND)
    beat(Owner("second"), roles="workers")
    assert incidents_needing_person(tenant.namespace_id)


@pytest.mark.parametrize("use", [recover, lambda: beat(Owner("node"), roles="workers")])
def test_only_a_missing_task_that_is_newer_than_the_database_shows_a_restore(tenant, use):
    lost, pruned = entry("lost").task_id, entry("pruned", ago=31 * 24 * HOUR).task_id
    assert [has_lost(task_id) for task_id in (lost, pruned, f.submit(tenant))] == [True, False, False]
    use()
    assert not has_lost(lost)


def test_a_dead_letter_may_have_been_replayed(tenant):
    dead = f.in_state(tenant, S.FAILED)
    recover_and_resume()
    replay = replays.replay(tenant.principal, f.id_of(dead), key="first").task_id
    assert is_in_doubt(replay)
    f.reconcile(tenant, replay, Decision.FAILED)
    assert f.state(replays.replay(tenant.principal, replay, key="second").task_id) is S.READY


def test_the_replay_of_a_repeated_workflow_stops_at_once_steps_too(tenant):
    task = f.submit(tenant, retry=SAFE)
    recover_and_resume()
    f.finish(f.run_one(tenant), Report.FAILED, retryable=False)
    replays.replay(tenant.principal, task, key="again")
    assert f.step(next_attempt(tenant), "pay", StepEvent.BEGUN).answer is Answer.LOST


def test_a_scheduled_run_that_a_node_would_catch_up_on_is_in_doubt(tenant):
    plan = plans.make(tenant, schedule={"interval_ms": 3_600_000}, misfire="FIRE_ONCE")
    plans.come_due(plan, ago_us=5 * HOUR)
    assert "since the backup: 1\n  1 UNKNOWN" in recover()
    firing.fire_due()
    (run,) = plans.tasks_of(plan)
    assert is_in_doubt(run.task_id)


def test_a_reader_whose_cursor_is_past_the_restored_feed_misses_no_new_event(tenant):
    recover()
    task = f.submit(tenant)
    assert [one.task_id for one in event_feed.read_feed(tenant.principal, after=10**9, limit=10).events] == [task]


def test_lost_tasks_keep_their_ids_and_times_beyond_a_quota(tenant, outbox):
    f.set_quotas(tenant, max_unfinished=1)
    unsafe, safe, later = (
        entry("unsafe", delay_ms=60_000),
        entry("safe", retry=RETRY),
        entry("later", delay_ms=7_200_000),
    )
    expired, pruned = entry("expired", retry=RETRY, expires_in_ms=1000), entry("pruned", ago=100 * 24 * HOUR)
    burst = [entry(key, retry=RETRY, debounce={"key": "k", "wait_ms": 600_000}) for key in ("older", "newer")]
    recover(outbox(unsafe, safe, later, expired, pruned, *burst))
    f.sweep()
    asking.close_undeclared(run_transaction(asking.due_subjects))
    assert is_in_doubt(unsafe.task_id)
    states = [f.state(one.task_id) for one in (safe, later, expired, *burst)]
    assert states == [S.READY, S.SCHEDULED, S.EXPIRED, S.CANCELED, S.SCHEDULED]
    assert f.row(later.task_id).available_at == ids.time_of(later.task_id) + 2 * HOUR
    assert not Task.objects.filter(pk=pruned.task_id).exists()
    assert Queue.objects.get(name="new").paused
    assert_sound()


def test_a_pending_entry_is_in_doubt_unless_it_was_written_after_the_workers_stopped(tenant, outbox):
    entries = entry("before", ago=3 * HOUR, is_sent=False, delay_ms=5), entry("after", is_sent=False)
    recover(outbox(*entries), f"--stopped-at={format_rfc3339(f.now() - 2 * HOUR)}")
    relayed = [outbox_requests.submission_of(tenant.principal, {}, one.key, one.request) for one in entries]
    before, after = (submission.accept(tenant.principal, one).receipt.task_id for one in relayed)
    assert is_in_doubt(before)
    assert f.state(after) is S.READY


def test_a_refused_entry_is_listed_and_does_not_stop_the_others(outbox):
    valid = entry("valid")
    with pytest.raises(CommandError, match="'gone': no such queue"):
        recover(outbox(entry("gone", queue="f" * 32), valid))
    assert is_in_doubt(valid.task_id)


def test_a_dry_run_prints_the_same_report_and_changes_nothing(tenant, outbox):
    f.submit(tenant)
    plans.come_due(plans.make(tenant, schedule={"interval_ms": 3_600_000}, misfire="FIRE_ONCE"))
    option = outbox(entry("lost", retry=RETRY))
    with f.nothing_changes():
        dry = recover("--dry-run", option)
    assert not DatabaseIdentity.objects.exists()
    assert dry.splitlines()[:-1] == recover(option).splitlines()[:-1]


def test_an_interrupted_recovery_holds_the_nodes_until_it_is_repeated(tenant, outbox, points):
    task, lost = f.submit(tenant), entry("lost")
    points.once("recovery.committed", lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        recover(outbox(lost))
    with pytest.raises(DatabaseHeld, match="orbit_recover"):
        CopyGuard().require_original()
    with f.refused(CommandError, "unfinished"):
        recover("--resume")

    recover(outbox(lost))
    CopyGuard().require_original()
    assert f.events_of(task) == f.events_of(lost.task_id) == ["ACCEPTED", "UNKNOWN"]


def test_a_second_run_keeps_decisions_and_new_work(tenant, outbox):
    task, option = f.submit(tenant), outbox(entry("lost"))
    recover(option)
    f.reconcile(tenant, task, Decision.RETRY)
    f.submit(tenant)
    with f.nothing_changes():
        assert "Already recovered" in recover(option)
    recover("--resume")
    f.run_one(tenant)
    with f.refused(CommandError, "work has resumed"):
        recover(option)


@pytest.mark.parametrize("evidence", ["option", "outbox", "copy"])
def test_a_backup_that_contains_an_earlier_recovery_is_recovered(tenant, outbox, evidence):
    recover_and_resume()
    task = f.submit(tenant)
    if evidence == "copy":
        DatabaseIdentity.objects.update(fingerprint=Fingerprint(["elsewhere"], []).to_json())
    recover(*{"option": ["--again"], "outbox": [outbox(entry("lost", ago=0))], "copy": []}[evidence])
    assert is_in_doubt(task)
    assert not CopyGuard().is_copy()


def test_bad_input_is_refused_before_any_change(tenant, outbox, tmp_path):
    f.running(tenant)
    truncated, file = outbox(entry("lost")), tmp_path / "outbox"
    file.write_text("".join(file.read_text().splitlines(keepends=True)[:-1]))
    for option, message in {
        truncated: "incomplete",
        f"{truncated}.missing": "cannot be read",
        f"--outbox=no/such={file}": "no namespace no/such",
        "--outbox=file": "APPLICATION/NAMESPACE=FILE",
        "--stopped-at=noon": "--stopped-at",
        "--stopped-at=2020-01-01T00:00:00Z": "too early",
        "--stopped-at=2100-01-01T00:00:00Z": "must not be in the future",
        "--resume": "run orbit_recover without --resume first",
        f"--database-id={'0' * 32}": "not the project's Orbit database",
        f"--project-copy-id={'0' * 32}": "orbit_confirm_database",
    }.items():
        with f.refused(CommandError, message):
            recover(option)


def test_a_refusal_states_every_objection(tenant, outbox, monkeypatch):
    namespace = Namespace.objects.get(pk=tenant.namespace_id)
    Namespace.objects.update(outbox=Fingerprint(["elsewhere"], []).to_json())
    project = [namespace.application.name, namespace.name, Fingerprint(["here"], []).to_json()]
    monkeypatch.setenv(OUTBOX_VARIABLE, json.dumps(project))
    options = [f"--project-copy-id={'0' * 32}", "--stopped-at=2100-01-01T00:00:00Z", f"{outbox()}.missing"]

    with f.refused(CommandError, "(?s)is a copy.*another outbox.*in the future.*cannot be read.*no namespace no/such"):
        recover(*options, "--outbox=no/such=file")


def test_a_dry_run_names_the_copies_that_the_recovery_confirms(tenant):
    assert "confirms" not in recover()
    DatabaseIdentity.objects.update(fingerprint=Fingerprint(["elsewhere"], []).to_json())

    assert "confirms: Orbit's database." in recover("--dry-run")
    assert "confirms: Orbit's database and the project's." in recover("--dry-run", f"--project-copy-id={'0' * 32}")


def test_a_confirmation_says_that_an_unfinished_recovery_still_holds_the_database(tenant, capsys):
    recover()
    DatabaseIdentity.objects.update(recovering_since=f.now())

    call_command("orbit_confirm_copy", DatabaseIdentity.objects.get().database_id)

    assert "but a recovery is unfinished" in capsys.readouterr().out


def test_an_empty_database_is_refused(database):
    with f.refused(CommandError, "load the backup"):
        recover()


def test_the_deadline_of_an_entry_from_before_1_6_counts_from_its_first_acceptance(tenant, outbox):
    calls = [entry(key, is_sent=key == "sent", expires_in_ms=2 * HOUR // 1000) for key in ("sent", "pending")]

    recover(outbox(*(call._replace(from_acceptance=True) for call in calls)))

    hours_left = {json.loads(row.payload): round((row.deadline_at - f.now()) / HOUR) for row in f.rows_of("orbit_task")}
    assert hours_left == {"sent": 1, "pending": 2}


def test_an_ended_task_has_a_token_if_what_follows_it_may_have_run(tenant):
    caller = Caller.of(tenant)
    ended, due = f.in_state(tenant, S.SUCCEEDED), f.submit(tenant)
    canceled, not_due = (f.submit(tenant, delay_ms=3_600_000) for _ in range(2))
    assert caller.get("/v1/recovery").expect(200).data == {"restore_token": None}
    recover_and_resume()
    f.reconcile(tenant, due, Decision.FAILED)
    f.cancel(tenant, canceled)
    f.come_due(not_due)
    f.run_one(tenant)
    later = f.in_state(tenant, S.CANCELED)

    token = caller.get("/v1/recovery").expect(200).data["restore_token"]
    paths = [f"/v1/tasks/{f.id_of(task)}" for task in (ended, due, canceled, not_due, later)]
    tokens = [caller.get(path).expect(200).data["task"].get("restore_token") for path in paths]

    assert int(token) == f.row(due).fencing_token
    assert tokens == [token, token, token, None, None]


def test_the_migration_marks_the_tasks_whose_tokens_an_earlier_release_has_raised(tenant, monkeypatch):
    migration = import_module("tasks_app.migrations.0063_mark_restored_tasks")
    monkeypatch.setattr(migration, "BATCH_ROWS", 1)
    plain, raised = (f.submit(tenant, delay_ms=60_000) for _ in range(2))
    f.set_columns(raised, fencing_token=f.now())

    migration.mark_tasks(apps, connection.schema_editor())

    f.come_due(plain)
    f.come_due(raised)
    assert (f.state(plain), f.state(raised)) == (S.READY, S.UNKNOWN)


def test_a_marked_task_that_a_worker_releases_once_is_not_delayed(tenant):
    task_id, recovered_at = f.submit(tenant, retry=f.SAFE), f.now()
    f.set_columns(task_id, fencing_token=recovered_at, restored_at=recovered_at)

    f.release(f.claim_one(tenant))

    assert f.claim_ids(tenant) == [task_id]
