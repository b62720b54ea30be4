"""The page of task functions."""

import pytest
from django.db import connection
from django.test import Client
from django.test.utils import CaptureQueriesContext

from tasks_app.admin.tenants import handlers
from tasks_app.domain.reports import throughput
from tasks_app.observability import tallies
from tests.support.admin.operators import tied
from tests.support.admin.statistics import record_runs
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import World, address, detail, send, text, url


def shown(client: Client, **query: str) -> list[throughput.Function]:
    return [function for function, _cells in client.get(url("functions"), query).context["rows"]]


def names(client: Client, **query: str) -> str:
    return "".join(function.name for function in shown(client, **query))


def test_each_column_sorts_across_pages(world: World, viewer, monkeypatch):
    record_runs(world, "a", [20] * 8 + [90_000] * 2, accepted=1, failed=3)
    record_runs(world, "b", [700], accepted=2, unknown=2)
    record_runs(world, "c", [], accepted=3, failed=1, unknown=1)
    orders = {"count": "cba", "failed": "acb", "unknown": "bca", "p50": "bac", "p95": "abc", "name": "abc", "?": "cba"}
    assert {sort: names(viewer, sort=sort) for sort in orders} == orders
    assert names(viewer, q=" B ") == "b"
    monkeypatch.setattr(handlers, "ROWS_PER_PAGE", 2)
    assert (names(viewer), names(viewer, page="2")) == ("cb", "a")


@pytest.mark.smoke
def test_the_figures_add_up_the_versions_within_the_period(world: World, viewer):
    record_runs(world, "a", [20], accepted=1)
    record_runs(world, "a", [700] * 9, accepted=2, version="2", minutes_ago=90)
    record_runs(world, "a", [], accepted=4, minutes_ago=3 * 24 * 60)
    (hour,), (day,), (week,) = (shown(viewer, period=period) for period in ("hour", "day", "week"))
    assert (hour.accepted, day.accepted, week.accepted) == (1, 3, 7)
    assert 10 < hour.p50_ms <= 25 and 500 < day.p50_ms < day.p95_ms <= 1000


def test_counts_link_to_their_tasks_and_other_tenants_stay_hidden(world: World, viewer):
    tallies.drain()
    failed, unknown, ready = world.failed(), world.unknown(), world.ready()
    world.ready(handler="other"), World(f.make_tenant()).failed()
    throughput.store()

    _function, cells = viewer.get(url("functions")).context["rows"][0]

    assert [cell.text for cell in cells[:3]] == ["3", "1", "1"]
    listed = [set(viewer.get(cell.address).context["cl"].result_list) for cell in cells[:3]]
    assert listed == [{failed, unknown, ready}, {failed}, {unknown}]
    assert len(shown(viewer)) == 3
    assert [(one.name, one.accepted) for one in shown(tied(viewer, world))] == [("h", 3), ("other", 1)]


def test_run_times_come_from_reported_attempts_and_not_from_lost_ones(world: World, viewer):
    tallies.drain()
    slow, _lost = world.started(), world.unknown()
    f.set_columns(slow, started_at=f.now() - 30 * tallies.MINUTE_US)
    f.finish(slow)
    throughput.store()
    (function,) = shown(viewer)
    assert 25 * 60_000 < function.p50_ms <= 60 * 60_000


def test_the_report_reads_no_task(world: World):
    world.failed()
    with CaptureQueriesContext(connection) as sent:
        throughput.function_report(throughput.PERIODS[-1])
    assert 0 < len(sent) <= 6 and not any("orbit_task" in query["sql"] for query in sent)


@pytest.mark.smoke
def test_a_pause_shows_in_the_table_on_the_dashboard_and_on_its_tasks(world: World, operator, viewer, client_of):
    waiting, _other = world.ready(), world.ready(handler="other")
    pause = address("handler.pause", waiting.handler)
    assert pause in text(operator.get(url("functions"))) and pause not in text(viewer.get(url("functions")))
    assert client_of().get(url("functions")).status_code == 403

    send(operator, "handler.pause", waiting.handler, reason="<b>100% wrong")

    assert names(operator, paused="1") == "h"
    assert address("handler.resume", waiting.handler) in text(operator.get(url("functions")))
    assert f"{url('functions')}?paused=1" in text(operator.get("/admin/"))
    assert detail(waiting.handler) in text(operator.get(url("auditentry_changelist")))
    for page in (detail(waiting), detail(waiting.handler)):
        assert "The task function is paused: &lt;b&gt;100% wrong" in text(operator.get(page))
