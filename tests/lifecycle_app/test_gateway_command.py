"""`manage.py orbit_node_gateway`: what it refuses, and that it says so."""

import socket

import pytest

from tests.support.server import manage

pytestmark = pytest.mark.slow


def test_without_an_address_it_says_what_is_missing(world_database):
    done = manage(world_database[0], "orbit_node_gateway", check=False)
    assert done.returncode == 2
    assert "pass --bind HOST:PORT or set ORBIT_NODE_ADDR" in done.stderr


def test_an_address_that_is_none_is_refused(world_database):
    done = manage(world_database[0], "orbit_node_gateway", "--bind=127.0.0.1:70000", check=False)
    assert done.returncode == 2
    assert "--bind" in done.stderr


def test_an_address_that_is_taken_is_reported(world_database):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        done = manage(world_database[0], "orbit_node_gateway", "--bind", address, check=False)
    assert done.returncode == 1
    assert f"cannot listen on {address}" in done.stderr
