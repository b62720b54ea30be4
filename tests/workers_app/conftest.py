"""Fixtures of the worker tests."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from tests.support.fixtures import RunningOrbit, Site
from tests.workers_app.nodes import Node, Worker, serving


@pytest.fixture
def node(orbit_server: RunningOrbit) -> Iterator[Node]:
    """The shared node, in the AGED namespace. A module that needs other settings overrides `orbit_server`."""
    with Node(orbit_server) as made:
        yield made


@pytest.fixture
def strict(orbit_server: RunningOrbit) -> Iterator[Node]:
    with Node(orbit_server, orbit_server.strict) as made:
        yield made


@pytest.fixture
def foreign(orbit_server: RunningOrbit) -> Iterator[Node]:
    """The same node as another application sees it."""
    with Node(orbit_server, orbit_server.foreign) as made:
        yield made


@pytest.fixture
def worker(node: Node) -> Worker:
    """A worker of capacity 4 on the test's queue."""
    return node.worker()


@pytest.fixture
def start_node(orbit_site: Site) -> Iterator[Callable[..., Node]]:
    """Starts a node of the test's own on the shared database: `start_node(ORBIT_LEASE_MS="2000")`."""
    with ExitStack() as stack:

        def start(*arguments: str, **settings: str) -> Node:
            return stack.enter_context(Node(stack.enter_context(serving(orbit_site, *arguments, **settings))))

        yield start
