"""Fixtures of the lifecycle's tests: a tenant, a scripted upstream over real sockets, rows that add up afterwards."""

import dataclasses
from collections.abc import Iterator
from typing import Any

import pytest

from lifecycle_app.domain import upkeep
from lifecycle_app.maintenance import set_owner
from tests.lifecycle_app.site import Site, UpstreamPlay, make_site
from tests.lifecycle_app.world import World
from tests.support.fixtures import migrated_database
from tests.support.server import Credentials, bootstrap
from tests.tasks_app.conftest import Points, points

__all__ = ["Points", "points"]


@pytest.fixture(scope="session")
def upstream_play() -> Iterator[UpstreamPlay]:
    with UpstreamPlay() as play:
        yield play


@pytest.fixture(scope="session")
def world_database() -> Iterator[tuple[str, Credentials]]:
    """A migrated database with one namespace, for processes of their own."""
    with migrated_database("lifecycle") as url:
        yield url, bootstrap(url, application="tests", namespace="lifecycle")


@pytest.fixture(scope="class")
def world(world_database: tuple[str, Credentials]) -> Iterator[World]:
    """A world without operations. The tests of a class share one; any other test has its own."""
    with World(*world_database) as world:
        yield world


@pytest.fixture
def serving(world: World) -> Iterator[World]:
    """The world with an ordinary Orbit node, which the tests of a class share, and without operations."""
    if not world.servers:
        world.start()
    yield world
    world.forget()


@pytest.fixture
def site(database: None, upstream_play: UpstreamPlay, settings: Any) -> Iterator[Site]:
    """A namespace, an Orbit node that lives, and the upstream. Whatever a test did, the books must balance."""
    upstream_play.forget()
    settings.ORBIT = dataclasses.replace(settings.ORBIT, upstream_url=upstream_play.adapter.url)
    site = make_site(upstream_play)
    set_owner(site.owner)
    yield site
    assert upkeep.broken_rules() == {}
