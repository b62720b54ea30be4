"""The outbox with real transactions, a database router and a Danish collation; see `database_program`."""

import pytest

from tests.support import engine
from tests.support.databases import private_database
from tests.support.python import run_python
from tests.support.server import ROOT

pytestmark = pytest.mark.each_engine

LEVELS = ["read committed", "repeatable read"] if engine.chosen_engine() == engine.MYSQL else [""]


@pytest.mark.database
@pytest.mark.parametrize("isolation_level", LEVELS)
def test_a_project_with_a_routed_outbox(isolation_level: str) -> None:
    with private_database("routed") as url:
        done = run_python(
            "-m",
            "tests.sdk.contrib.django.programs.database_program",
            url,
            isolation_level,
            env={},
            cwd=ROOT,
            timeout=180,
        )

    assert done.returncode == 0, done.stderr
