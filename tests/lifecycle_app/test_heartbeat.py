"""Under which incarnation a node's name stands in the database: intents of any other one count as left behind."""

import dataclasses
from unittest.mock import Mock

import pytest
from django.db import OperationalError

from lifecycle_app import maintenance
from lifecycle_app.domain import ownership
from lifecycle_app.domain.ownership import Owner
from lifecycle_app.limits import RETIRE_AFTER_SECONDS
from lifecycle_app.maintenance import LifecycleMaintenance
from lifecycle_app.startup import StartOrder
from tasks_app.domain.reports.attention import silent_nodes
from tasks_app.models import Node, NodeState
from tests.lifecycle_app.site import Site, alive

pytestmark = pytest.mark.usefixtures("database")


def node(incarnation: str) -> LifecycleMaintenance:
    order = StartOrder()
    order.bound()
    return LifecycleMaintenance(Owner("the-node", incarnation * 32), order, roles=["nodes"])


def row() -> tuple[str, str]:
    found = Node.objects.get(node_id="the-node")
    return found.incarnation[0], found.state


def test_a_node_that_starts_while_the_database_is_away_takes_its_name_when_it_is_back(monkeypatch: pytest.MonkeyPatch):
    node("1").recover_first()

    second = node("2")
    with monkeypatch.context() as outage:
        outage.setattr(maintenance.ownership, "beat", Mock(side_effect=OperationalError(2003, "cannot connect")))
        second.recover_first()
    assert row() == ("1", NodeState.STARTING)
    second._beat()
    assert row() == ("2", NodeState.SERVING)


@pytest.mark.parametrize(
    ("code", "problem"),
    [
        (1114, "the database does not accept writes (error 1114)"),  # no room left
        (1290, None),  # a replica now: the check of the database itself says so, and takes it back at once
        (1205, None),  # a lock was waited for
    ],
)
def test_a_database_that_refuses_changes_is_a_problem_until_it_takes_them(
    code: int, problem: str | None, monkeypatch: pytest.MonkeyPatch
):
    one = node("1")
    with monkeypatch.context() as outage:
        outage.setattr(maintenance.ownership, "beat", Mock(side_effect=OperationalError(code, "no")))
        one._beat()
    assert one.problem() == problem
    one._beat()
    assert one.problem() is None


def test_a_node_whose_name_was_taken_does_not_take_it_back():
    first, second = node("1"), node("2")
    first.recover_first()
    second.recover_first()
    first._beat()
    assert row() == ("2", NodeState.STARTING)


def test_a_node_that_never_had_its_name_leaves_it_to_who_has_it():
    node("1").recover_first()
    second = node("2")
    second._loops = []
    second.stop()
    assert row() == ("1", NodeState.STARTING)


def test_maintenance_stops_reporting_a_node_that_has_been_silent_for_an_hour():
    gone, recent = alive(seconds_ago=RETIRE_AFTER_SECONDS + 1), alive(seconds_ago=60)
    assert silent_nodes().names == (gone.node_id, recent.node_id)
    last_heartbeat = Node.objects.get(pk=gone.node_id).heartbeat_at
    loops = LifecycleMaintenance(Owner("the-node"), StartOrder(), roles=["maintenance"])._loops

    next(loop for loop in loops if loop.name == "silent nodes")._work()

    assert silent_nodes().names == (recent.node_id,)
    retired = Node.objects.get(pk=gone.node_id)
    assert (retired.state, retired.heartbeat_at) == (NodeState.STOPPED, last_heartbeat)


def test_a_retired_node_may_resume_but_its_predecessor_stays_fenced():
    first = alive(Owner("the-node", "1" * 32))
    second = alive(Owner("the-node", "2" * 32), seconds_ago=RETIRE_AFTER_SECONDS + 1)
    ownership.retire_silent_nodes()

    assert not ownership.beat(first, roles="nodes")
    assert row() == ("2", NodeState.STOPPED)
    assert ownership.beat(second, roles="nodes")
    assert row() == ("2", NodeState.SERVING)


def test_an_outage_is_one_line_and_an_unused_lifecycle_app_stops_looking_for_work(settings, monkeypatch, caplog):
    settings.ORBIT = dataclasses.replace(settings.ORBIT, upstream_url=None)
    caplog.set_level("INFO")
    one = node("1")
    with monkeypatch.context() as outage:
        refuse = Mock(side_effect=OperationalError(2003, "cannot connect"))
        outage.setattr(maintenance.ownership, "beat", refuse)
        outage.setattr(maintenance.recovery, "sweep", refuse)
        one.recover_first()
        one.recover_first()
    assert not one._recovery._stopping.is_set()
    one.recover_first()
    assert one._recovery._stopping.is_set()
    lines = [(record.name, record.levelname, record.loop) for record in caplog.records]
    assert lines == [("orbit", "WARNING", "heartbeat"), ("orbit", "INFO", "heartbeat")]


@pytest.mark.parametrize("upstream_url", [None, "https://upstream.example"])
def test_recovery_goes_on_with_an_upstream_or_with_intents(upstream_url: str | None, site: Site, settings):
    if upstream_url is None:
        site.submitted(1)
    settings.ORBIT = dataclasses.replace(settings.ORBIT, upstream_url=upstream_url)
    one = node("1")
    one.recover_first()
    assert not one._recovery._stopping.is_set()
