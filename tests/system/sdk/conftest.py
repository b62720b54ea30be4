"""Clients of a real node, and of the Orbit in memory that must behave like it."""

from __future__ import annotations

import secrets
from collections.abc import Iterator

import pytest

from orbit_sdk import OrbitClient
from orbit_sdk.testing import InMemoryOrbit
from tests.sdk.conftest import api as api
from tests.sdk.conftest import no_orbit as no_orbit
from tests.support.fixtures import RunningOrbit


@pytest.fixture
def node(orbit_server: RunningOrbit) -> RunningOrbit:
    return orbit_server


@pytest.fixture
def orbit(node: RunningOrbit) -> Iterator[OrbitClient]:
    with OrbitClient.from_credentials_file(node.aged.path, url=node.url) as client:
        yield client


@pytest.fixture(params=["memory", pytest.param("node", marks=pytest.mark.processes)])
def either_orbit(request: pytest.FixtureRequest) -> Iterator[OrbitClient]:
    if request.param == "memory":
        yield InMemoryOrbit()
        return
    node = request.getfixturevalue("orbit_server")
    with OrbitClient.from_credentials_file(node.aged.path, url=node.url) as client:
        yield client


@pytest.fixture
def queue(orbit: OrbitClient) -> str:
    """A queue of the test's own, known to the client by its name."""
    return orbit.create_queue(f"sdk-{secrets.token_hex(6)}").name
