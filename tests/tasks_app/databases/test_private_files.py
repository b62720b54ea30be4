"""Orbit's SQLite files have the tasks' arguments, so other users of the machine cannot read them."""

import os
import sqlite3
from contextlib import closing

import pytest
from django.db.utils import ConnectionHandler

from orbit_project.config.database_urls import parse_database_url
from orbit_project.config.databases import database_settings


@pytest.fixture(autouse=True)
def usual_umask(django_db_blocker):
    previous = os.umask(0o022)
    with django_db_blocker.unblock():
        yield
    os.umask(previous)


def modes_while_open(path):
    settings = database_settings(parse_database_url(f"sqlite:///{path}"), base=path.parent)
    with closing(ConnectionHandler({"default": settings})["default"]) as connection, connection.cursor() as cursor:
        cursor.execute("CREATE TABLE arguments (text)")
        return [os.stat(f"{path.resolve()}{suffix}").st_mode & 0o777 for suffix in ("", "-wal", "-shm")]


@pytest.mark.parametrize("is_link", [False, True])
def test_a_new_database_is_private(tmp_path, is_link):
    path = tmp_path / "orbit.sqlite3"
    if is_link:
        path.symlink_to(tmp_path / "target.sqlite3")

    assert modes_while_open(path) == [0o600] * 3


@pytest.mark.parametrize(("before", "after"), [(0o644, 0o600), (0o664, 0o600), (0o660, 0o660)])
def test_a_public_database_becomes_private_and_one_of_a_group_stays(tmp_path, before, after):
    path = tmp_path / "orbit.sqlite3"
    path.touch()
    path.chmod(before)

    with closing(sqlite3.connect(path)) as earlier:
        earlier.executescript("PRAGMA journal_mode=WAL; CREATE TABLE earlier (text)")

        assert modes_while_open(path) == [after] * 3
