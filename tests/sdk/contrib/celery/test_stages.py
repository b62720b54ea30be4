"""Each event in each stage of a delivery, also on rows that are shared with a process of the last release."""

from contextlib import ExitStack

import pytest

from tests.releases.deployment import LATEST, checkout_of
from tests.sdk.contrib.celery.stages_project import TASKS
from tests.support import engine
from tests.support.sdk.celery_project import celery_project

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.each_engine, pytest.mark.timeout(600)]

# The events that bring a new delivery to each stage. That stage's name is the reference of the row.
PATHS = {
    "QUEUED": [],
    "REQUEUED": ["start_first", "requeue"],
    "PURGED": ["purge"],
    "CANCELED": ["cancel"],
    "RUNNING": ["start_first"],
    "ABANDONED": ["start_first", "abandon"],
    "SUCCESS": ["start_first", "succeed"],
    "FAILURE": ["start_first", "fail"],
    "REVOKED": ["revoke"],
    "IGNORED": ["start_first", "ignore"],
    "MOVED": ["start_first", "move"],
}
WAITING = ["QUEUED", "REQUEUED", "PURGED", "CANCELED"]
UNFINISHED = [*WAITING, "RUNNING", "ABANDONED"]
RESULTS = ["SUCCESS", "FAILURE", "REVOKED"]
CHANGES = {
    "start_first": dict.fromkeys(["QUEUED", "PURGED", "CANCELED"], "RUNNING"),
    "start": dict.fromkeys(UNFINISHED, "RUNNING"),
    "retry": dict.fromkeys(UNFINISHED, "QUEUED"),
    "requeue": dict.fromkeys(UNFINISHED, "REQUEUED"),
    "succeed": dict.fromkeys(UNFINISHED + RESULTS, "SUCCESS"),
    "fail": dict.fromkeys(UNFINISHED + RESULTS, "FAILURE"),
    "revoke": dict.fromkeys(UNFINISHED + RESULTS, "REVOKED"),
    "ignore": dict.fromkeys(UNFINISHED + RESULTS, "IGNORED"),
    "move": dict.fromkeys(UNFINISHED, "MOVED"),
    "reopen": dict.fromkeys(PATHS, "QUEUED"),
    "link": {stage: stage for stage in WAITING},
    "abandon": dict.fromkeys(["RUNNING", "ABANDONED"], "ABANDONED"),
    "purge": dict.fromkeys(["QUEUED", "REQUEUED"], "PURGED"),
    "cancel": dict.fromkeys(["QUEUED", "REQUEUED"], "CANCELED"),
    "end_canceled": dict.fromkeys(WAITING, "REVOKED"),
}
SKIPPING = ("start_first", "start", "purge", "cancel")  # In any other stage they do nothing, whereas the rest raise.


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    with ExitStack() as stack:
        yield celery_project(tmp_path_factory.mktemp("stages"), stack, tasks=TASKS)


@pytest.fixture(scope="module")
def current(project):
    return project.web()


@pytest.fixture(scope="module")
def released(project):
    process = project.web(PYTHONPATH=str(checkout_of(LATEST) / "sdk"))
    assert process("deliveries.__file__").startswith(str(checkout_of(LATEST)))
    return process


def prepare(process):
    assert process(f"prepare({PATHS})") is None


@pytest.mark.parametrize("event", CHANGES)
def test_an_event_changes_only_the_stages_that_allow_it(current, event):
    prepare(current)

    refused = current(f"apply({event!r})")["refused"]

    expected = {stage: CHANGES[event].get(stage, stage) for stage in PATHS}
    assert current("stages()") == expected
    assert set(refused) == (set() if event in SKIPPING else PATHS.keys() - CHANGES[event].keys())
    assert current("read()")["in_queue"] == sorted(row for row in PATHS if expected[row] in ("QUEUED", "REQUEUED"))


def test_an_attempt_knows_whether_its_message_was_purged_or_has_run_before(current):
    prepare(current)

    assert current("apply('start')")["repeated"] == ["ABANDONED", "REQUEUED", "RUNNING"]
    assert current("read()")["to_discard"] == ["PURGED"]


def test_no_event_bypasses_the_table(current):
    prepare(current)
    before = current("read()")["rows"]

    for event in CHANGES:
        assert "refused" in current(f"apply_without_transitions({event!r})")
        assert current("read()")["rows"] == before, event


@pytest.mark.parametrize("event", CHANGES)
def test_the_table_costs_no_statement(current, event):
    prepare(current)
    reads_row = event == "start_first" and engine.chosen_engine() != engine.POSTGRESQL

    assert current(f"count_statements({event!r}, {min(CHANGES[event])!r})") <= (2 if reads_row else 1)


@pytest.mark.parametrize("event", CHANGES)
def test_the_rows_of_a_release_are_continued_as_that_release_does(current, released, event):
    def hand_over(first, second):
        prepare(first)
        seen = second(f"read(), apply({event!r})"), first("read()")
        assert not any("raised" in one for one in seen), seen
        return seen

    alone = hand_over(released, released)

    assert hand_over(released, current) == alone
