"""A reader of the event feed gets an error if retention has deleted events that it has not read."""

import pytest

from tasks_app.contract.rulings import Report
from tasks_app.instants import format_rfc3339
from tests.support.domain.retention import finished, prune
from tests.support.domain.retention import in_days as in_days
from tests.support.domain.retention import receipts_may_outlive_tasks as receipts_may_outlive_tasks
from tests.tasks_app.api.callers import Caller
from tests.tasks_app.factories import make_tenant, now, submit

pytestmark = pytest.mark.each_engine


def feed(caller, after=None, limit=200):
    return caller.get(f"/v1/events?limit={limit}" + (f"&after={after}" if after else ""))


def task_ids(caller, after=None):
    return {event["task_id"] for event in feed(caller, after).expect(200).data["items"]}


def end_of(caller, after=None):
    return feed(caller, after).expect(200).data["next_cursor"]


@pytest.mark.parametrize("has_other_reader", [False, True])
@pytest.mark.parametrize(("report", "days"), [(Report.SUCCEEDED, 8), (Report.FAILED, 31)])
def test_a_reader_behind_retention_gets_an_error_and_a_cursor(caller, tenant, in_days, report, days, has_other_reader):
    cursor = end_of(caller)
    finished(tenant, report)
    if has_other_reader:
        end_of(caller)
    in_days(days, prune)
    later = submit(tenant)

    refusal = feed(caller, cursor).expect(400)

    assert refusal.fields == ["after"] and "retention" in refusal.error["message"]
    assert task_ids(caller, refusal.error["details"][0]["cursor"]) == {later}


def test_a_reader_that_has_read_the_deleted_events_continues(caller, tenant, in_days):
    finished(tenant)
    page = feed(caller).data
    finished(make_tenant())
    in_days(8, prune)
    later = submit(tenant)

    assert task_ids(caller, page["next_cursor"]) == task_ids(caller, page["items"][-1]["cursor"]) == {later}


def test_events_outside_the_scope_are_no_gap(caller, tenant, in_days):
    scoped = Caller.of(tenant, queue_ids=[tenant.queue("quiet")])
    cursor = end_of(scoped)
    finished(tenant)
    in_days(8, prune)

    assert task_ids(scoped, cursor) == set()


@pytest.mark.parametrize("start", [None, "now", "-1", "task"])
@pytest.mark.parametrize("has_other_reader", [False, True])
def test_events_from_before_a_readers_start_are_no_gap(caller, tenant, in_days, start, has_other_reader):
    finished(tenant, Report.FAILED)
    finished(tenant)
    if has_other_reader:
        end_of(caller)
    in_days(8, prune)
    later = submit(tenant)
    if start == "task":
        cursor = caller.items(f"/v1/tasks/{later}/events")[0]["cursor"]
    else:
        cursor = feed(caller, start, limit=1).expect(200).data["next_cursor"]

    feed(caller, cursor).expect(200)


def test_a_reader_can_start_at_a_time_unless_retention_has_passed_it(caller, tenant, in_days):
    submit(tenant, delay_ms=10**9)
    moment = format_rfc3339(now())
    later = finished(tenant)

    assert task_ids(caller, moment) == task_ids(caller, moment) == {later}

    in_days(8, prune)
    assert feed(caller, moment).expect(400).fields == ["after"]
