"""A tag is a link to its tasks, and selects them in searches, exports and bulk actions."""

import json
from urllib.parse import quote_plus

import pytest

from tasks_app.admin.lists import paging, search
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.operators import rights
from tasks_app.models import Task
from tasks_app.states import TaskState
from tests.admin.world import TASKS, World, detail
from tests.support.admin.bulk import confirmation, kept, run_operations
from tests.support.admin.lists import csv_rows, found
from tests.tasks_app import factories as f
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
