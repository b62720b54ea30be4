"""The tests of a child's connections hold with Django's pool too."""

import os

import pytest

from tests.sdk.contrib.celery.test_connections import *  # noqa: F403
from tests.support.project_environments import python_of
from tests.support.server import ROOT


@pytest.fixture(scope="module")
def environ(tmp_path_factory):
    [package] = python_of("pool").parents[1].glob("lib/python3*/site-packages/psycopg_pool")
    folder = tmp_path_factory.mktemp("packages")
    (folder / package.name).symlink_to(package)
    return {"POOL": "1", "PYTHONPATH": f"{folder}{os.pathsep}{ROOT}"}
