"""A tag is a link to its tasks, and selects them in searches, exports and bulk actions."""

import json
from urllib.parse import quote_plus

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from tasks_app.admin.lists import paging, search
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.operators import rights
from tasks_app.domain.reports import tag_counts
from tasks_app.models import Task
from tasks_app.states import TaskState
from tests.support.admin.bulk import confirmation, kept, run_operations
from tests.support.admin.lists import csv_rows, found
from tests.support.domain.snoozes import snooze
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import TASKS, World, detail, send
from tests.tasks_app.factories import make_tenant

pytestmark = pytest.mark.each_engine

TAG = "订单:<22>&"
TAGGED, SEARCHED = f"?tag={quote_plus(TAG)}", f"?q={quote_plus(TAG)}"


@pytest.mark.smoke
def test_a_tag_is_a_link_even_on_a_sensitive_task(world: World, viewer):
    task = world.ready(tags=(TAG,), sensitive=True)
    for path in (TASKS, detail(task)):
        page = viewer.get(path).text
        assert f'href="{TASKS}{TAGGED}"' in page and TAG not in page


@pytest.mark.parametrize("inline_max", [search.INLINE_MAX, 1])
def test_a_tag_selects_its_tasks_behind_newer_ones(world: World, operator, monkeypatch, inline_max: int):
    monkeypatch.setattr(search, "INLINE_MAX", inline_max)
    monkeypatch.setattr(paging, "SCANNED_ROWS_MAX", 3)
    first, second = world.ready(tags=(TAG,)).pk, world.ready(tags=("a", TAG)).pk
    world.ready(tags=(f"{TAG}2",)), world.ready(), world.ready(), World(make_tenant()).ready(tags=(TAG,))
    rights.restrict_to_applications(operator.user.pk, "o", frozenset({world.tenant.application_id}), actor=SYSTEM)

    for query in (TAGGED, SEARCHED, f"{TAGGED}&state__exact=READY"):
        assert found(operator, query) == [second, first], query
    assert [json.loads(row["tags"]) for row in csv_rows(operator, TAGGED)] == [[TAG], ["a", TAG]]
    kept(operator, confirmation("cancel", TAGGED))
    run_operations()
    assert {task.pk for task in Task.objects.filter(state="CANCELED")} == {first, second}


def test_a_large_tag_is_listed_however_many_tasks_lie_between(world: World, viewer, monkeypatch):
    monkeypatch.setattr(search, "INLINE_MAX", 1)
    monkeypatch.setattr(search, "SPAN_ROWS_MAX", 1)
    monkeypatch.setattr(paging, "SCANNED_ROWS_MAX", 2)
    keyed = world.ready(key="import").pk
    old = f.submit(world.tenant, tags=("import",), handler="old")
    canceled = f.in_state(world.tenant, TaskState.CANCELED, tags=("import",))
    new = world.ready(tags=("import",)).pk
    world.ready(), world.ready(), world.ready()

    assert found(viewer, "?q=import") == [new, canceled, old, keyed]
    assert found(viewer, "?tag=import&_oldest=1&made=1h") == [old, canceled, new]
    assert found(viewer, f"?tag=import&_after={canceled}") == [old]
    for query in ("?q=import", "?tag=import"):
        assert found(viewer, f"{query}&state__exact=CANCELED") == [canceled]
        assert found(viewer, f"{query}&handler_name=old") == [old]
    assert found(viewer, "?tag=import&state__exact=CANCELED&state__exact=READY") == [new, canceled, old]


def test_a_key_with_the_same_text_hides_no_tagged_task(world: World, viewer):
    keyed, tagged = world.ready(key="order:22"), world.ready(tags=("order:22",))
    assert found(viewer, "?q=order:22") == [tagged.pk, keyed.pk]


def totals(client, query: str) -> dict[str, str | None]:
    return {str(tab.label): tab.total for tab in client.get(TASKS + query).context["tabs"]}


def test_each_tab_counts_the_tasks_of_a_tag_that_it_lists(world: World, viewer, operator):
    world.failed(tags=("other",))
    send(operator, "task.dismiss", world.failed(tags=(TAG,)))
    snooze(world.started(tags=(TAG,)))
    for state in sorted(TaskState, key=lambda state: state is TaskState.READY):  # A ready task would be claimed first.
        f.in_state(world.tenant, state, tags=(TAG, "other"))
    foreign = World(make_tenant()).ready(tags=(TAG,))
    rights.restrict_to_applications(viewer.user.pk, "v", frozenset({world.tenant.application_id}), actor=SYSTEM)

    for tab in viewer.get(f"{TASKS}{TAGGED}&state__exact=FAILED").context["tabs"]:
        assert tab.total == str(len(found(viewer, tab.address))) != "0", tab.label
    assert totals(operator, TAGGED)["Ready"] == "2"
    assert totals(operator, f"{TAGGED}&namespace__namespace_id__exact={foreign.namespace_id}")["All"] == "1"
    assert set(totals(operator, "?tag=unused").values()) == {"0"}
    assert set(totals(operator, f"{TAGGED}&code=BROKEN").values()) == {None}


def test_a_count_that_stopped_at_a_limit_says_so(world: World, viewer, monkeypatch):
    monkeypatch.setattr(tag_counts, "ENTRIES_MAX", 3)
    monkeypatch.setattr(tag_counts, "INSPECTED_MAX", 2)
    for state in [TaskState.SUCCEEDED] * 3 + [TaskState.FAILED] * 3 + [TaskState.RUNNING] + [TaskState.READY] * 2:
        f.in_state(world.tenant, state, tags=(TAG,))

    shown = totals(viewer, TAGGED)

    assert [shown[tab] for tab in ("All", "Succeeded", "Failed", "Canceled")] == ["9", "3", "3", "0"]
    assert [shown[tab] for tab in ("Running", "Ready", "Retrying", "Dead letters")] == ["1+", "1+", "0+", "2+"]
    monkeypatch.setattr(tag_counts, "ENTRIES_MAX", 2)
    shown = totals(viewer, TAGGED)
    assert [shown[tab] for tab in ("All", "Succeeded", "Canceled")] == ["6+", "2+", "0"]


def test_the_counts_of_a_tag_take_two_queries_for_any_number_of_namespaces(database):
    namespace_ids = [World(make_tenant()).ready(tags=(TAG,)).namespace_id for _ in range(3)]

    with CaptureQueriesContext(connection) as captured:
        assert tag_counts.of_tag(namespace_ids, TAG).total == (3, False)

    assert len(captured) <= 2
