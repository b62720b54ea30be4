"""A tag is a link to its tasks, and selects them in searches, exports and bulk actions."""

import json
from urllib.parse import quote_plus

import pytest

from tasks_app.admin import paging, search
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.operators import rights
from tasks_app.models import Task
from tests.admin.world import TASKS, World, detail
from tests.support.admin.bulk import confirmation, kept, run_operations
from tests.support.admin.lists import csv_rows, found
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


def test_a_key_with_the_same_text_hides_no_tagged_task(world: World, viewer):
    keyed, tagged = world.ready(key="order:22"), world.ready(tags=("order:22",))
    assert found(viewer, "?q=order:22") == [tagged.pk, keyed.pk]
