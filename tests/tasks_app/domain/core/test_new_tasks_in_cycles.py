"""New tasks in the cycle that also finishes tasks and claims for a waiting worker."""

import re
from dataclasses import replace

import pytest

from tasks_app.databases.transactions import CommitOutcomeUnknown
from tasks_app.domain.core.claims import reservation
from tasks_app.domain.core.claims.values import UnsafeStarts
from tasks_app.domain.core.dispatch import run_cycle
from tasks_app.domain.core.submission import submission
from tasks_app.errors import IdempotencyConflict, QueueFull
from tasks_app.models import Task
from tasks_app.rules.attempt_items import Answer
from tasks_app.runtime import hints
from tasks_app.states import Policy
from tests.support.database_proxy import Loss, When
from tests.support.domain.consistency import assert_sound
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import beside

pytestmark = pytest.mark.main_job


def heard():
    return {"free_slots": 1, "unsafe_starts": UnsafeStarts(limit=None, is_alive=lambda: True)}


@pytest.fixture
def in_cycle(monkeypatch):
    """Gives the next submit a cycle. Returns a list that receives it."""

    def offer(tenant, items=(), **options):
        cycles = []
        request = f.order(tenant, starter=f.starter(tenant), **options)

        def run(intake):
            if intake.new_work and not cycles:
                cycles.append(None)
                cycles[0] = run_cycle(items, request, intake)

        monkeypatch.setattr(submission, "_cycles", [run])
        return cycles

    return offer


@pytest.fixture(autouse=True)
def _handler_is_known(tenant):
    f.finish(f.running(tenant))


def claimed(cycles):
    return [[offer.task.task_id for offer in cycle.claimed.offers] if cycle.claimed else None for cycle in cycles]


@pytest.mark.parametrize(
    ("retry", "worker", "state"),
    [
        (f.NEVER, dict, "RESERVED"),
        (f.SAFE, dict, "RUNNING"),
        (f.NEVER, heard, "RUNNING"),
        (f.NEVER, lambda: {**heard(), "free_slots": 0}, "RESERVED"),
        (f.NEVER, lambda: {"free_slots": 1, "unsafe_starts": UnsafeStarts(limit=None)}, "RESERVED"),
    ],
    ids=["no probes", "safe", "heard", "no free slot", "not heard"],
)
def test_the_task_is_claimed_at_once_and_causes_no_further_claim(tenant, in_cycle, request, retry, worker, state):
    cycles, kinds = in_cycle(tenant, **worker()), []
    request.addfinalizer(hints.subscribe(lambda hint: kinds.append(hint.kind)))
    task_id = f.submit(tenant, retry=retry)
    assert (claimed(cycles), f.state(task_id)) == ([[task_id]], state)
    assert f.events_of(task_id) == ["ACCEPTED", "STARTED"][: 1 + (state == "RUNNING")]
    assert hints.HintKind.WORK_ADDED not in kinds
    assert_sound()


def test_a_task_that_is_inserted_as_running_has_the_rows_of_one_that_was_started_later(tenant, in_cycle):
    def rows(task_id):
        task = Task.objects.filter(pk=task_id).values().get()
        unique = re.compile("task_id|attempt_id|reference|origin|_at$|_until$")
        return {name: value is None if unique.search(name) else value for name, value in task.items()}

    started_later = f.running(tenant).task.task_id
    in_cycle(tenant, **heard())
    assert rows(f.submit(tenant)) == rows(started_later)


@pytest.mark.server_only("SQLite has no round trips")
def test_a_finish_and_the_start_of_a_new_task_take_two_round_trips_and_a_commit(tenant, in_cycle, proxy):
    first = f.running(tenant)
    cycles = in_cycle(tenant, [f.report_of(first)], **heard())
    round_trips, commits = proxy.round_trips, len(proxy.commits)
    task_id = f.submit(tenant)
    assert (proxy.round_trips - round_trips, len(proxy.commits) - commits) == (3, 1)
    assert (f.state(first.task.task_id), claimed(cycles), f.state(task_id)) == ("SUCCEEDED", [[task_id]], "RUNNING")
    assert_sound()


def test_the_offer_of_an_unwritten_task_has_its_payload_and_can_be_finished(tenant, in_cycle):
    cycles = in_cycle(tenant, **heard())
    task_id = f.submit(tenant, payload='{"price": 1.10}')
    (offer,) = cycles[0].claimed.offers
    assert offer.payload == '{"price": 1.10}'
    f.finish(offer)
    assert f.state(task_id) == "SUCCEEDED"


def test_an_older_task_goes_first(tenant, in_cycle):
    older = f.submit(tenant)
    cycles = in_cycle(tenant, limit=1)
    assert (f.state(f.submit(tenant)), claimed(cycles)) == ("READY", [[older]])


@pytest.mark.parametrize("policy", Policy)
def test_stored_and_new_tasks_are_claimed_in_one_order(in_cycle, policy):
    tenant = f.make_tenant(policy=policy)
    low, high = f.submit(tenant, priority=0), f.submit(tenant, priority=2)
    cycles = in_cycle(tenant, limit=2)
    middle = f.submit(tenant, priority=1)
    assert (claimed(cycles), f.state(low)) == ([[high, middle]], "READY")
    assert_sound()


def test_the_tasks_that_the_claim_leaves_are_announced(tenant, in_cycle, request):
    cycles, announced = in_cycle(tenant, limit=1), []
    request.addfinalizer(hints.subscribe(announced.append))
    first, second = submission.accept_some(tenant.principal, [f.submission_of(tenant), f.submission_of(tenant)])
    assert claimed(cycles) == [[first.receipt.task_id]]
    assert [hint.task_id for hint in announced if hint.kind is hints.HintKind.WORK_ADDED] == [second.receipt.task_id]


def test_a_worker_gets_no_new_task_of_another_handler(tenant, in_cycle):
    f.submit(tenant, handler="other", delay_ms=60_000)
    cycles = in_cycle(tenant, **heard())
    assert (f.state(f.submit(tenant, handler="other")), claimed(cycles)) == ("READY", [[]])


def test_a_paused_queue_keeps_the_task(tenant, in_cycle):
    f.pause(tenant)
    cycles = in_cycle(tenant)
    assert (f.state(f.submit(tenant)), claimed(cycles)) == ("READY", [[]])


def test_a_limit_keeps_the_task_unless_the_same_cycle_frees_its_permit(tenant, in_cycle):
    f.change_queue(tenant, max_running=1)
    first = f.running(tenant)
    in_cycle(tenant, **heard())
    second = f.submit(tenant)
    assert f.state(second) == "READY"
    cycles = in_cycle(tenant, [f.report_of(first)], limit=2, **heard())
    assert (f.state(f.submit(tenant)), claimed(cycles)) == ("READY", [[second]])
    assert_sound()


@pytest.mark.parametrize("key", ["resource_key", "sequence_key", "unique_key"])
def test_a_task_with_a_key_starts_in_the_cycle_and_keeps_the_next_one_out(tenant, in_cycle, key):
    f.finish(f.running(tenant, **{key: "k"}))
    in_cycle(tenant, **heard())
    first = f.submit(tenant, **{key: "k"})
    cycles = in_cycle(tenant, **heard())
    f.submit(tenant, **{key: "k"})
    assert (f.state(first), claimed(cycles)) == ("RUNNING", [[]])
    assert_sound()


def test_a_task_with_a_fairness_key_is_accepted_separately(tenant, in_cycle):
    cycles = in_cycle(tenant)
    assert (f.state(f.submit(tenant, fairness_key="k")), cycles) == ("READY", [])


def test_a_task_without_a_key_takes_turns_with_the_keys_of_its_queue(tenant, in_cycle):
    f.running(tenant, fairness_key="busy")
    f.submit(tenant, fairness_key="busy")
    cycles = in_cycle(tenant, limit=1)
    task_id = f.submit(tenant)
    assert claimed(cycles) == [[task_id]]
    assert_sound()


def test_a_refused_submission_shares_the_commit_of_a_finish(tenant, in_cycle):
    first = f.running(tenant, key="taken")
    cycles = in_cycle(tenant, [f.report_of(first)])
    with pytest.raises(IdempotencyConflict):
        f.submit(tenant, key="taken", payload="2")
    assert ([result.answer for result in cycles[0].results], f.state(first.task.task_id)) == (
        [Answer.COMMITTED],
        "SUCCEEDED",
    )


def test_a_refused_submission_leaves_no_row_of_its_unique_key(tenant, in_cycle):
    f.change_queue(tenant, max_unfinished=1)
    f.running(tenant)
    in_cycle(tenant)
    with f.nothing_changes(), pytest.raises(QueueFull):
        f.submit(tenant, unique_key="k")


def test_the_task_is_accepted_and_the_finish_recorded_even_if_the_claim_fails(tenant, in_cycle, monkeypatch):
    first = f.running(tenant)
    in_cycle(tenant, [f.report_of(first)])
    monkeypatch.setattr(reservation, "_assign", lambda *_: 1 / 0)
    assert (f.state(f.submit(tenant)), f.state(first.task.task_id)) == ("READY", "SUCCEEDED")
    assert_sound()


@pytest.mark.parametrize("has_cycle", [False, True])
def test_a_failing_write_of_the_caller_stops_neither_the_task_nor_the_finish(tenant, in_cycle, has_cycle):
    first = f.running(tenant)
    if has_cycle:
        in_cycle(tenant, [f.report_of(first)])

    def fail(ledger, task_ids):
        ledger.also("UPDATE no_such_table SET n = 1", ())

    (result,) = submission.accept_all(tenant.principal, [f.submission_of(tenant)], is_over=bool, on_accept=fail)
    assert f.state(result.receipt.task_id) == "READY"
    assert f.state(first.task.task_id) == ("SUCCEEDED" if has_cycle else "RUNNING")


def test_a_revoked_worker_gets_only_a_reservation(tenant, monkeypatch):
    request = f.order(tenant, starter=replace(f.starter(tenant), credential_id="f" * 32), **heard())
    monkeypatch.setattr(submission, "_cycles", [lambda intake: run_cycle([], request, intake)])
    assert f.state(f.submit(tenant)) == "RESERVED"


@pytest.mark.server_only("SQLite runs one transaction at a time")
class TestAnotherNodeTakesTheLastPlace:
    @pytest.fixture
    def cycles(self, tenant, in_cycle, monkeypatch):
        lock_tasks = reservation.lock_tasks

        def race(*arguments):
            monkeypatch.setattr(reservation, "lock_tasks", lock_tasks)
            beside(lambda: f.reserved(tenant)).result()
            return lock_tasks(*arguments)

        monkeypatch.setattr(reservation, "lock_tasks", race)
        return in_cycle(tenant)

    def test_of_running_tasks(self, tenant, cycles):
        f.change_queue(tenant, max_running=1)
        assert (f.state(f.submit(tenant)), claimed(cycles)) == ("READY", [[]])

    def test_of_unfinished_tasks(self, tenant, cycles):
        f.change_queue(tenant, max_unfinished=1)
        with pytest.raises(QueueFull):
            f.submit(tenant)
        assert claimed(cycles) == [[]]


@pytest.mark.server_only("answers of COMMIT are lost between a client and a server")
@pytest.mark.parametrize("when", When)
def test_after_a_lost_answer_only_a_committed_claim_is_offered(tenant, in_cycle, proxy, when):
    first = f.running(tenant)
    cycles = in_cycle(tenant, [f.report_of(first)], **heard())
    proxy.lose(Loss(when, linger_seconds=0.2))
    task_id = f.submit(tenant)
    assert (f.state(task_id), claimed(cycles)) == (("RUNNING", [[task_id]]) if when is When.AFTER else ("READY", [[]]))
    if cycles[0].results[0].answer is Answer.LOCKED:  # The lost transaction lingered, so the server repeats the finish.
        f.finish(first)
    assert (f.state(first.task.task_id), Task.objects.filter(finished_at=None).count()) == ("SUCCEEDED", 1)
    assert_sound()


def test_a_task_whose_cycle_has_an_unknown_outcome_is_looked_up(tenant, monkeypatch):
    def lose_answer(intake):
        run_cycle([], f.order(tenant), replace(intake, outcomes=[]))
        raise CommitOutcomeUnknown

    monkeypatch.setattr(submission, "_cycles", [lose_answer])
    assert f.state(f.submit(tenant)) == "RESERVED"


@pytest.mark.mariadb_only("on the other engines, the second request waits for the first")
def test_losing_the_race_for_an_idempotency_key_is_no_internal_error(tenant, in_cycle, monkeypatch, caplog):
    lock_tasks, rivals = reservation.lock_tasks, []

    def race(*arguments):
        monkeypatch.setattr(reservation, "lock_tasks", lock_tasks)
        rivals.append(beside(lambda: f.submit(tenant, key="k")).result())
        return lock_tasks(*arguments)

    monkeypatch.setattr(reservation, "lock_tasks", race)
    in_cycle(tenant)
    assert [f.submit(tenant, key="k")] == rivals
    assert [record.getMessage() for record in caplog.records if record.levelname == "ERROR"] == []
