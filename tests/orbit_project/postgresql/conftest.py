"""Connects Orbit's backend to a database of the test's choice, which needs none of Orbit's tables."""

from collections.abc import Callable, Iterator

import pytest
from django.db import connections
from django.db.utils import ConnectionHandler

from orbit_project.config.database_urls import parse_database_url
from orbit_project.config.databases import database_settings
from tests.support.server import ROOT


@pytest.fixture
def use(django_db_blocker) -> Iterator[Callable[..., None]]:
    """`use(url, **options)` replaces this thread's default connection until the test ends."""
    original, opened = connections["default"], []

    def use(url: str, **options: object) -> None:
        settings = database_settings(parse_database_url(url), base=ROOT)
        settings["OPTIONS"] |= options
        opened.append(ConnectionHandler({"default": settings})["default"])
        connections["default"] = opened[-1]

    with django_db_blocker.unblock():
        yield use
    connections["default"] = original
    for connection in opened:
        connection.close()
