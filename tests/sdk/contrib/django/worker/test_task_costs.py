"""The queries and connections that a Django task costs in a worker; see `cost_program`."""

import pytest

from tests.support.databases import private_database
from tests.support.python import run_python
from tests.support.server import ROOT

pytestmark = pytest.mark.each_engine


@pytest.mark.database
def test_queries_and_connections_of_tasks() -> None:
    with private_database("costs") as url:
        done = run_python("-m", "tests.sdk.contrib.django.programs.cost_program", url, env={}, cwd=ROOT, timeout=120)

    assert done.returncode == 0, done.stderr
