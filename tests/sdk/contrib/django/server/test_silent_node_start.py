"""An embedded node that is silent from its start."""

import pytest

from orbit_sdk.contrib.django.server import process


@pytest.fixture
def slow_node(monkeypatch):
    monkeypatch.setattr(process, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(process, "SILENT_SECONDS_MAX", 0.02)

    def build(*, seconds, limit):
        monkeypatch.setattr(process, "LOAD_SECONDS_MAX", limit)
        script = f"read setup; read -t {seconds} stop; echo ready >&0; read stop"
        return process.NodeProcess(["bash", "--norc", "-c", script], {}, listener, {})

    with process.listen("127.0.0.1", [0]) as listener:
        yield build


def test_a_hang_before_the_first_heartbeat_is_noticed(slow_node):
    node = slow_node(seconds=60, limit=0.05)
    with pytest.raises(process.NodeDidNotStart, match=r"did not respond for 0\.05 seconds"), node:
        pass


def test_slow_loading_is_no_hang(slow_node):
    with slow_node(seconds=0.3, limit=300) as node:
        assert node.is_ready


def test_a_quiet_node_is_stopped_without_a_poll(slow_node, monkeypatch):
    monkeypatch.setattr(process, "READY_POLL_SECONDS", 3600)
    with slow_node(seconds=0.01, limit=7200) as node:
        assert node.is_ready
    assert not node.is_ready
