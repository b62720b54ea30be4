"""The dashboard, and the backlog and fairness pages."""

import html
import json
import re
from datetime import timedelta
from typing import Any

import pytest
from django.core.cache import cache
from django.test import Client

from tasks_app.admin.dashboard.charts import wait_text
from tasks_app.admin.dashboard.overview import Count, trend
from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.reports import attention, throughput
from tasks_app.domain.reports.throughput import Figures
from tasks_app.domain.upkeep.checks import record_run
from tasks_app.instants import from_datetime
from tasks_app.models import OperatorTenant, Task
from tasks_app.observability import tallies
from tests.support.admin.statistics import record
from tests.tasks_app import factories
from tests.tasks_app.admin.world import START, World, detail, text, url
from tests.tasks_app.factories import make_tenant, now, set_columns

WEEK_MINUTES = 7 * 24 * 60


@pytest.fixture(autouse=True)
def no_earlier_counts() -> None:
    tallies.drain()


def store_a_minute_ago() -> None:
    """The dashboard shows completed minutes only."""
    throughput.store()
    run_transaction(lambda tx: tx.execute("UPDATE orbit_throughput SET began_at = began_at - %s", [tallies.MINUTE_US]))


def overview(client: Client, query: str = "") -> dict[str, Any]:
    return client.get(START + query).context["overview"]


def stats(client: Client, query: str = "") -> dict[str, tuple[str, str]]:
    return {str(stat.label): (stat.value, str(stat.note)) for stat in overview(client, query)["stats"]}


def names(client: Client, query: str = "") -> list[str]:
    return [row["name"] for row in overview(client, query)["breakdown"]["rows"]]


def chart_data(page: str) -> list[dict[str, Any]]:
    return [json.loads(html.unescape(data)) for data in re.findall(r'data-chart="([^"]*)"', page)]


class TestFigures:
    @pytest.mark.smoke
    def test_totals_include_the_failure_rate_and_the_change_since_last_week(self, world: World, viewer):
        world.started()
        record(world, minutes_ago=90, accepted=1500, succeeded=30, failed=10, waits_ms=[2000] * 20)
        record(world, minutes_ago=WEEK_MINUTES + 90, accepted=50, succeeded=100)
        found = stats(viewer, "?period=week")
        assert (found["Running"][0], found["Unfinished"][0]) == ("1", "3")
        assert found["Submitted"] == ("1,500", "30× vs. last week")
        assert found["Succeeded"] == ("30", "-70% vs. last week")
        assert found["Failed"] == ("10", "25.0% failure rate")
        assert found["Queue wait (p95)"] == ("2.9 s", "Median: 2.0 s")

    def test_a_rare_failure_is_not_rounded_to_zero(self, world: World, viewer):
        record(world, minutes_ago=5, succeeded=5000, failed=1)
        assert stats(viewer)["Failed"] == ("1", "< 0.1% failure rate")

    def test_a_period_without_activity_says_so(self, world: World, viewer):
        assert "No task activity in this period." in text(viewer.get(START))
        assert stats(viewer)["Failed"] == ("0", "Last hour")

    @pytest.mark.parametrize(
        ("period", "intervals", "minutes_ago"), [("hour", 60, 5), ("day", 144, 90), ("week", 168, 90)]
    )
    def test_charts_have_a_value_for_every_interval(self, world: World, viewer, period, intervals, minutes_ago):
        record(world, minutes_ago=minutes_ago, accepted=7, succeeded=4, failed=2, retry_scheduled=1, waits_ms=[20_000])
        counts, waits = chart_data(text(viewer.get(START, {"period": period})))
        assert counts["times"] == [counts["times"][0] + n * counts["intervalMs"] for n in range(intervals)]
        totals = {series["label"]: sum(series["values"]) for series in counts["series"]}
        assert totals == {"Submitted": 7, "Succeeded": 4, "Failed": 2, "Retried": 1}
        measured = [value for series in waits["series"] for value in series["values"] if value is not None]
        assert measured == [20_000, 29_000], "an interval without starts is a gap, not a wait of zero"
        assert [label for _value, label in waits["logTicks"]] == ["1 s", "10 s", "1 min"]

    def test_a_wait_beyond_the_histogram_is_shown_as_a_minimum(self, world: World, viewer):
        record(world, minutes_ago=5, waits_ms=[86_400_000])
        assert stats(viewer)["Queue wait (p95)"][0] == "> 2.7 h"
        assert [wait_text(wait) for wait in (None, 35, 90_000, 5_400_000)] == ["–", "35 ms", "1.5 min", "1.5 h"]

    def test_the_queue_page_has_the_charts_of_its_queue(self, world: World, viewer):
        record(world, minutes_ago=5, accepted=3)
        record(World(make_tenant()), minutes_ago=5, accepted=50)
        counts, _waits = chart_data(text(viewer.get(detail(world.queue()))))
        assert sum(counts["series"][0]["values"]) == 3


class TestBreakdown:
    def test_it_leads_from_an_application_to_the_tasks_of_a_handler(self, world: World, viewer):
        failed, elsewhere = world.failed(), World(make_tenant()).ready()
        world.ready()
        store_a_minute_ago()
        link = "?period=hour"
        for expected in (world.application().name, str(world.queue()), "h"):
            row = overview(viewer, link)["breakdown"]["rows"][0]
            assert row["name"] == expected
            assert [value for _column, value in row["cells"]][:4] == ["2", "1", "0", "1"]
            link = row["address"]
        tasks = text(viewer.get(link))
        assert failed.task_id in tasks and elsewhere.task_id not in tasks

    def test_every_row_is_on_some_page(self, world: World, viewer, monkeypatch):
        monkeypatch.setattr("tasks_app.admin.dashboard.overview.ROWS_PER_PAGE", 2)
        for handler in "abc":
            world.ready(handler=handler)
        store_a_minute_ago()
        assert "1–2 of 3" in text(viewer.get(START, {"by": "handler"}))
        second_page = overview(viewer, "?by=handler")["breakdown"]["next"]
        assert (names(viewer, "?by=handler"), names(viewer, second_page)) == (["a", "b"], ["c"])

    def test_a_restricted_operator_sees_no_figures_of_other_applications(self, world: World, viewer):
        other = World(make_tenant(application="other"))
        other.started()
        store_a_minute_ago()
        assert (names(viewer), stats(viewer)["Running"][0]) == (["other"], "1")
        OperatorTenant.objects.create(user_id=viewer.user.pk, application_id=world.tenant.application_id)
        for query in ("", f"?queue={other.tenant.queue_id}", f"?application={other.tenant.application_id}"):
            assert (names(viewer, query), stats(viewer, query)["Running"][0]) == ([], "0")

    @pytest.mark.parametrize("value", ["😀", "\0", "9" * 10_000, "0" * 32, "-1"], ids=lambda value: ascii(value[:3]))
    def test_invalid_parameters_fall_back_to_the_defaults(self, world: World, viewer, value: str):
        record(world, minutes_ago=5, accepted=1)
        for scope in ("queue", "application"):
            assert "was not found" in text(viewer.get(START, {"by": "handler", scope: value}))
        response = viewer.get(START, {"by": value, "period": value, "page": value})
        assert [row["name"] for row in response.context["overview"]["breakdown"]["rows"]] == [world.application().name]


def half_hour(accepted: int, started: int, failed: int, *, slow: int = 0) -> Figures:
    """`slow` of the started tasks waited for hours."""
    buckets = [started - slow, *[0] * (len(tallies.WAIT_BUCKETS_MS) - 1), slow]
    return Figures(30.0, (accepted, started, started - failed, failed, 0, *buckets))


class TestTrend:
    @pytest.mark.parametrize(
        ("latest", "before", "label"),
        [
            (half_hour(100, 100, 40), half_hour(100, 100, 10), "Getting worse"),
            (half_hour(100, 100, 10), half_hour(100, 100, 40), "Improving"),
            (half_hour(100, 100, 13), half_hour(100, 100, 10), "Stable"),
            (half_hour(1, 1, 1), half_hour(0, 0, 0), "Getting worse"),
            (half_hour(100, 100, 0, slow=50), half_hour(100, 100, 0), "Getting worse"),
            (half_hour(100, 100, 0), half_hour(100, 100, 0, slow=50), "Improving"),
            (half_hour(100, 0, 0), half_hour(100, 100, 0, slow=50), "Getting worse"),  # nothing starts
        ],
    )
    def test_only_significant_changes_count(self, latest: Figures, before: Figures, label: str):
        assert trend(latest, before, (Count(), Count()))["label"] == label

    def test_a_long_wait_has_not_doubled_if_nothing_started_before(self):
        (reason,) = trend(half_hour(100, 100, 0, slow=50), half_hour(0, 0, 0), (Count(), Count()))["reasons"]
        assert reason.startswith("Queue wait (p95) is ")

    def test_new_unknown_outcomes_make_it_worse_and_a_capped_count_is_marked(self, world: World, viewer, monkeypatch):
        world.unknown()
        found = viewer.get(START, {"period": "week"}).context["trend"]
        assert (found["label"], found["minutes"]) == ("Getting worse", 30)
        assert ("Unknown outcomes", "1", "0") in found["rows"]
        monkeypatch.setattr("tasks_app.admin.dashboard.overview.AGED_MAX", 1)
        assert ("Unknown outcomes", "1+", "0+") in viewer.get(START).context["trend"]["rows"]


class TestNeedsAttention:
    def test_it_lists_problems_with_their_age_and_links_to_them(self, world: World, viewer):
        response = viewer.get(START)
        assert response.context["problems"] == [] and "found no problems." in text(response)
        world.unknown(), world.failed()
        set_columns(world.failed().task_id, updated_at=now() - 3 * 24 * 60 * tallies.MINUTE_US)
        world.paused_queue()
        factories.change_queue(world.tenant, max_unfinished=1)
        cache.clear()
        response = viewer.get(START)
        problems = {need["name"]: need for need in response.context["problems"]}
        counts = {name: need["count"] for name, need in problems.items()}
        assert counts == {"unknown": "1", "dead": "2", "full": "1", "paused": "1"}
        assert problems["unknown"]["names"] == (world.application().name,)
        assert "3 days ago" in problems["dead"]["oldest"] and "days" not in problems["dead"]["newest"]
        assert "found no problems." not in text(response)
        for need in response.context["needs"]:
            assert viewer.get(need["address"]).status_code == 200


class TestBacklog:
    def test_the_longest_wait_comes_first_and_is_marked_as_starving(self, world: World, viewer):
        world.ready(), world.ready(priority=3)
        assert viewer.get(url("queue_backlog")).context["starving"] == 0
        other = World(make_tenant(application="zebra"))
        factories.due(other.ready().task_id, seconds_ago=700)
        response = viewer.get(url("queue_backlog"))
        lines = [(queue.queue_id, [tier.priority for tier, _ in tiers]) for queue, tiers in response.context["lines"]]
        assert lines == [(other.tenant.queue_id, [0]), (world.tenant.queue_id, [3, 0])]
        assert response.context["waiting"] == 3 and text(response).count(">Starving<") == 1
        cache.clear()
        (starving,) = (need for need in viewer.get(START).context["problems"] if need["name"] == "starving")
        assert (starving["count"], starving["names"]) == ("1", (str(other.queue()),))

    @pytest.mark.parametrize("long_queue", [1, 100], ids=["long", "short"])
    def test_it_names_every_handler_without_a_worker(self, world: World, viewer, monkeypatch, long_queue: int):
        monkeypatch.setattr("tasks_app.domain.reports.statistics.LONG_QUEUE", long_queue)
        handlers = [f"orphan-{number}" for number in range(4)]
        for handler, resource_key in zip(handlers, (None, None, "a", "b"), strict=True):
            world.ready(handler=handler, resource_key=resource_key)
        assert "+2 more" in text(viewer.get(START))
        page = text(viewer.get(url("queue_backlog")))
        assert [handler for handler in handlers if handler in page] == handlers


class TestFairness:
    def test_it_shows_shares_of_starts_and_slots_and_waits(self, world: World, viewer):
        other = World(make_tenant())
        other.started()
        world.started(), world.failed(), world.unknown()
        store_a_minute_ago()
        found = {share.application.pk: share for share, *_waits in viewer.get(url("fairness")).context["shares"]}
        mine, theirs = found[world.tenant.application_id], found[other.tenant.application_id]
        assert (mine.starts, mine.start_share, mine.application.running, mine.running_share) == (3, 75, 1, 50)
        assert (theirs.starts, theirs.start_share, theirs.running_share) == (1, 25, 50)
        assert mine.hour.waited_ms(95) >= mine.hour.waited_ms(50) >= 0

    def test_it_says_when_the_database_was_checked(self, world: World, viewer):
        assert "has not been checked yet" in text(viewer.get(url("fairness")))
        record_run(faults=2, notes=0, repaired=1, seconds=0.5, actor=SYSTEM)
        page = text(viewer.get(url("fairness")))
        assert "Problems found</dt><dd>2<" in page and "Problems repaired</dt><dd>1<" in page


def test_the_last_failure_of_dead_letters_is_not_their_last_change(world: World):
    failed = world.failed()
    Task.objects.filter(pk=failed.pk).update(updated_at=failed.updated_at + timedelta(hours=1))

    (group,), _ = attention.dead_groups()

    assert group.last_at == from_datetime(failed.finished_at)
