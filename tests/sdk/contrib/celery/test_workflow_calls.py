"""A workflow sends each Celery task once, although it runs from its first line after every wait.

A call also keeps its arguments, and stays in the transaction of an atomic task.
"""

from contextlib import ExitStack

import pytest

from tests.support.programs import program_source
from tests.support.sdk import celery_senders
from tests.support.sdk.celery_project import celery_project

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(300)]
TASKS = celery_senders.TASKS + program_source(__file__, "workflow_calls_tasks")
LEDGER = 'DATABASES["ledger"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}\n'


@pytest.fixture(scope="module")
def process(tmp_path_factory):
    with ExitStack() as stack:
        yield celery_project(tmp_path_factory.mktemp("workflow_calls"), stack, tasks=TASKS, settings=LEDGER).web()


@pytest.fixture
def web(process):
    assert process("clear()") is None
    return process


@pytest.mark.parametrize("call", ["delay", "countdown", "by name", "own id"])
def test_a_repeated_call_returns_the_first_result(web, call):
    assert web(f"run_workflow({call!r})") == [[1], True]


def test_a_call_stays_single_after_its_outbox_entry_was_pruned(web):
    assert web("run_workflow('delay', prunes=True)") == [[1], True]


@pytest.mark.parametrize("call", ["chain", "group", "chord", "canvas", "nested", "branch", "interrupted"])
def test_a_canvas_runs_once_and_keeps_its_ids(web, call):
    values, has_same_ids = web(f"run_workflow({call!r})")
    assert (sorted(values), has_same_ids) == ([0, 1, 1], True)


@pytest.mark.parametrize("call", ["delay", "by name", "own id", "chain", "group", "chord"])
def test_other_arguments_fail_the_workflow(web, call):
    values, code = web(f"run_workflow({call!r}, varies=True)")
    assert (2 in values, code) == (False, "STEP_CHANGED")


@pytest.mark.parametrize("how", ["tag", "unique", "revoke"])
def test_a_step_that_runs_again_keeps_its_reminder_and_a_finally_block_waits(web, how):
    assert sorted(web(f"run_reminding({how!r})")) == ["closed", "reminder", "shipped"]


@pytest.mark.parametrize("in_workflow", [False, True])
def test_a_generator_may_reuse_the_arguments_of_its_signatures(web, in_workflow):
    for canvas in (
        "group(store_rows.s(batch) for batch in batches())",
        "group(store_rows.s(rows=batch) | echo.s() for batch in batches())",
        "chord((store_rows.s(batch) for batch in batches()), echo.s())",
        "chain(store_rows.si(batch) for batch in batches())",
        "store_rows.map(batches())",
        "store_rows.starmap((batch,) for batch in batches())",
        "store_rows.chunks(((batch,) for batch in batches()), 2).group()",
    ):
        assert web(f"stored_by({canvas!r}, {in_workflow})") == [[0, 1], [2, 3]], canvas


@pytest.mark.parametrize(
    "call",
    [
        "in_pool(store_rows.delay, [1])",
        "asyncio.run(in_coroutine(store_rows.delay, [1]))",
    ],
)
def test_an_atomic_task_cannot_send_outside_its_transaction(web, call):
    assert web(f"refusal_of({call!r})") == ["FAILURE", True, []]


@pytest.mark.parametrize(
    "call",
    [
        "store_rows.delay([1])",
        "store_rows.delay_on_commit([1])",
        "self.replace(group(store_rows.s([1]), store_rows.s([2])))",
        "app.control.revoke('unsent')",
    ],
)
def test_an_atomic_task_cannot_send_if_the_outbox_is_in_another_database(web, call):
    assert web(f"refusal_in_ledger({call!r})") == ["FAILURE", True, []]
