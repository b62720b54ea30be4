"""A workflow sends each Celery task once, although it runs from its first line after every wait."""

from contextlib import ExitStack

import pytest

from tests.support.programs import program_source
from tests.support.sdk import celery_senders
from tests.support.sdk.celery_project import celery_project

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(300)]
TASKS = celery_senders.TASKS + program_source(__file__, "workflow_calls_tasks")


@pytest.fixture(scope="module")
def process(tmp_path_factory):
    with ExitStack() as stack:
        yield celery_project(tmp_path_factory.mktemp("workflow_calls"), stack, tasks=TASKS).web()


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
