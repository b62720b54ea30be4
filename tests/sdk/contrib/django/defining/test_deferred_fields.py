"""Deferred fields of a running task in difficult places; see `deferred_program`."""

import pytest

from tests.support.databases import private_database
from tests.support.python import run_python
from tests.support.server import ROOT


@pytest.mark.database
def test_deferred_fields() -> None:
    with private_database("deferred") as url:
        done = run_python(
            "-m", "tests.sdk.contrib.django.programs.deferred_program", url, env={}, cwd=ROOT, timeout=120
        )

    assert done.returncode == 0, done.stderr
