"""The options `reconcile` and `reconcile_after`, and the rules by which the in-memory Orbit decides."""

from functools import partial

import pytest

from orbit_sdk import ConfigError, Done, NotDone, RetryPolicy, SubmitTask, TaskState, Unknown, Worker
from orbit_sdk.testing import InMemoryOrbit, run_handler
from orbit_sdk.worker.workflows.step_options import recorded_call


@pytest.fixture
def orbit() -> InMemoryOrbit:
    return InMemoryOrbit(queues=["q"])


@pytest.fixture
def worker(orbit: InMemoryOrbit) -> Worker:
    return Worker.from_credentials(orbit.credentials, queues=["q"])


def time_out(*args):
    raise Unknown


def not_found(order):
    return NotDone()


@pytest.mark.parametrize("in_step", [False, True])
def test_not_done_counts_after_five_minutes_and_three_times(orbit, worker, in_step):
    if in_step:
        worker.handler("h", steps=True)(
            lambda ctx, order: ctx.using(once=True, reconcile=not_found).step("s", time_out, 7)
        )
    else:
        worker.handler("h", reconcile=lambda ctx, order: NotDone())(time_out)
    task_id = orbit.submit_task("k", SubmitTask("q", "h", 7)).task_id

    attempts = []
    for _ in range(10):
        attempts.append(orbit.run_pending(worker))
        orbit.advance(150)

    assert attempts == [1, 0, 1, 0, 1, 0, 1, 0, 0, 0]
    assert [(task.task_id, task.needs_operator) for task in orbit.list_unknown_tasks()] == [(task_id, True)]


def test_a_lost_task_with_retries_is_asked_about_first(orbit, worker):
    worker.handler("h", steps=True, reconcile=lambda ctx, order: Done("found"))(lambda ctx, order: ctx.step("s", int))
    task_id = orbit.submit_task("k", SubmitTask("q", "h", 7, retry=RetryPolicy.safe())).task_id
    orbit.die_before_report("s")

    assert (orbit.run_pending(worker), orbit.get_task(task_id).result) == (1, "found")


def test_not_done_does_not_restart_a_task_after_its_deadline(orbit, worker):
    worker.handler("h", reconcile=lambda ctx, order: NotDone())(time_out)
    task_id = orbit.submit_task("k", SubmitTask("q", "h", 7, expires_in_ms=200_000)).task_id
    orbit.run_pending(worker)
    orbit.advance(300)

    assert orbit.run_pending(worker) == 0
    assert orbit.get_task(task_id).state is TaskState.EXPIRED


@pytest.mark.parametrize("found", [None, True, False, NotDone, Done(object())])
def test_an_unusable_answer_decides_nothing(orbit, worker, found):
    worker.handler("h", reconcile=lambda ctx, order: found, reconcile_after=0)(time_out)
    task_id = orbit.submit_task("k", SubmitTask("q", "h", 7)).task_id

    assert orbit.run_pending(worker) == 1
    assert [(task.task_id, task.needs_operator) for task in orbit.list_unknown_tasks()] == [(task_id, False)]


def is_charged(*args):
    return True


@pytest.mark.parametrize(
    "function", [time_out, lambda ctx, order: ctx.using(once=True, reconcile=is_charged).step("s", time_out)]
)
def test_a_wrong_answer_is_logged_in_one_line(orbit, worker, caplog, function):
    worker.handler("charge", steps=True, reconcile=is_charged)(function)
    orbit.submit_task("k", SubmitTask("q", "charge", 7))

    orbit.run_pending(worker)

    (record,) = [record for record in caplog.records if "not bool" in record.getMessage()]
    assert "charge stays UNKNOWN: the reconcile function is_charged must return Done" in record.getMessage()
    assert not record.exc_info


def test_the_function_of_a_task_does_not_decide_its_open_step(orbit, worker):
    register = worker.handler("h", steps=True, reconcile=lambda ctx, order: Done())
    register(lambda ctx, order: ctx.using(once=True).step("s", time_out))
    task_id = orbit.submit_task("k", SubmitTask("q", "h", 7)).task_id

    orbit.run_pending(worker)

    assert orbit.get_task(task_id).state is TaskState.UNKNOWN


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"reconcile": not_found}, "takes the context and the payload"),
        ({"reconcile": "name"}, "reconcile must be a function"),
        ({"reconcile_after": 5}, "reconcile_after needs reconcile"),
        ({"reconcile": time_out, "reconcile_after": float("nan")}, "reconcile_after must be 0 to 86400"),
    ],
)
def test_wrong_options_of_a_handler_are_refused(worker, options, message):
    with pytest.raises(ConfigError, match=message):
        worker.handler("h", **options)(time_out)


@pytest.mark.parametrize(
    ("args", "options", "message"),
    [
        ([7], {"once": False}, "reconcile needs once=True"),
        ([7], {"reconcile": lambda order: NotDone()}, "at the top level of a module"),
        ([], {"reconcile": partial(not_found, 7)}, "at the top level of a module"),
        ([7], {"reconcile": None, "reconcile_after": 5}, "reconcile_after needs reconcile"),
        ([7], {"reconcile_after": -1}, "reconcile_after must be"),
        ([7, 8], {}, "must accept the step's arguments"),
        ([object()], {}, "must be JSON values"),
        (["x" * 70_000], {}, "must fit into 65536 bytes"),
    ],
)
def test_wrong_options_of_a_step_are_refused_before_it_begins(args, options, message):
    options = {"once": True, "reconcile": not_found} | options

    run = run_handler(lambda ctx, payload: ctx.using(**options).step("s", time_out, *args), None)

    assert (run.outcome, run.error.code) == ("FAILED", "ConfigError")
    assert message in run.error.message


@pytest.mark.parametrize(
    "function", [dict, lambda **given: given, lambda atomic, reconcile, reconcile_after: dict(locals())]
)
def test_a_function_receives_its_own_keywords_that_have_the_names_of_options(function):
    given = {"atomic": True, "reconcile": True, "reconcile_after": "Monday"}

    run = run_handler(lambda ctx, payload: ctx.using(once=True).step("s", function, **given), None)

    assert run.result == given


@pytest.mark.parametrize("path", ["json:dumps", "os:getcwd", "not_imported:find", f"{__name__}:renamed"])
def test_a_recorded_name_must_lead_to_a_reconcile_function(path):
    with pytest.raises(ConfigError, match=f"on this worker, {path} is not a function"):
        recorded_call({"function": path, "args": [], "kwargs": {}})
