"""Plays several servers in one process, each with its own parts of counts and unwritten changes to keys."""

from collections.abc import Iterator

import pytest

from tasks_app import ids
from tasks_app.contract.version import VERSION
from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.fairness import deferred
from tasks_app.domain.limits import count_parts
from tasks_app.domain.upkeep.count_parts import PartUpkeep
from tasks_app.models import Node
from tests.tasks_app import factories as f

HOUR_US = 3_600_000_000


def register_node() -> str:
    """A node that counts as alive however long the test takes. Returns its name, which is also its incarnation."""
    now = f.now()
    name = ids.new_id(now)
    Node.objects.create(
        node_id=name, incarnation=name, state="SERVING", version=VERSION, started_at=now, heartbeat_at=now + HOUR_US
    )
    return name


class Server:
    def __init__(self) -> None:
        self.name = register_node()
        self._writer = count_parts.ProcessParts()
        self._unwritten = deferred.Unwritten()
        self.enter()
        self.upkeep = PartUpkeep(self.name)

    def enter(self) -> Server:
        """From now on, the process acts as this server."""
        count_parts.this_process, deferred.unwritten = self._writer, self._unwritten
        return self

    def open_part(self, queue_id: str) -> None:
        self.enter()
        run_transaction(lambda tx: count_parts.open_own_parts(tx, [queue_id]))


@pytest.fixture
def servers(tenant: f.Tenant) -> Iterator[tuple[Server, Server]]:
    """Two servers that have parts in the tenant's queue. The process acts as the first."""
    original = count_parts.this_process, deferred.unwritten
    pair = Server(), Server()
    for server in reversed(pair):
        server.open_part(tenant.queue_id)
    yield pair
    count_parts.this_process, deferred.unwritten = original
