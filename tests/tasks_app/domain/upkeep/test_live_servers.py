"""Which servers keep a migration from beginning. `tests/releases/test_rehearsal.py` has the refusal itself."""

import pytest
from django.db.models import F

from tasks_app.domain.upkeep.live_servers import live_servers
from tasks_app.models import Node
from tests.support.domain.servers import register_node

pytestmark = [pytest.mark.each_engine, pytest.mark.usefixtures("tenant")]


def test_only_a_server_that_sends_heartbeats_is_named():
    running, stopped, silent = register_node(), register_node(), register_node()
    Node.objects.update(version="1.10.0")
    Node.objects.filter(pk=stopped).update(state="STOPPED")
    Node.objects.filter(pk=silent).update(heartbeat_at=1)

    def beat(_line):
        Node.objects.filter(pk=running).update(heartbeat_at=F("heartbeat_at") + 1)

    assert live_servers(beat) == [f"{running} (Orbit 1.10.0)"]


def test_a_server_that_was_just_killed_is_awaited_until_its_heartbeat_is_overdue():
    killed, lines = register_node(), []

    def let_time_pass(line):
        lines.append(line)
        Node.objects.update(heartbeat_at=1)

    assert live_servers(let_time_pass) == []
    assert killed in lines[0]
