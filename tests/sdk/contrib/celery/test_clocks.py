"""A Celery call's times come from the database, if the sender's clock is ten minutes off."""

from contextlib import ExitStack

import pytest
from django.conf import settings

from tests.support.programs import program_source
from tests.support.sdk.celery_project import celery_project

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.each_engine, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def process(tmp_path_factory):
    if settings.ORBIT.database_url.engine == "sqlite":
        pytest.skip("SQLite has the clock of its only machine")
    with ExitStack() as stack:
        tasks = program_source(__file__, "clocks_tasks")
        yield celery_project(tmp_path_factory.mktemp("clocks"), stack, tasks=tasks).web()


@pytest.mark.parametrize("minutes", [-10, 10])
@pytest.mark.parametrize(
    ("function", "minutes_from_now"),
    [("relative_times", [2, 5]), ("chosen_time", [60]), ("times_of_plain_call", [0, 0, 0, 1, 0])],
)
def test_times_do_not_depend_on_the_senders_clock(process, function, minutes_from_now, minutes):
    assert process("clear()") is None
    assert process(f"{function}({minutes})") == minutes_from_now
