"""The task search finds the tasks of a fairness key, and those that have left their sequence."""

import html
import re

import pytest

from tasks_app.admin.lists import paging, search
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.operators import rights
from tasks_app.states import TaskState
from tests.support.admin.lists import csv_rows, found, listed
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import TASKS, World, detail, task, text

pytestmark = pytest.mark.each_engine


def succeeded(world: World, **fields) -> str:
    return f.id_of(f.in_state(world.tenant, TaskState.SUCCEEDED, **fields))


@pytest.mark.parametrize("inline_max", [search.INLINE_MAX, 1])
def test_a_fairness_key_finds_its_tasks_behind_newer_ones(world: World, operator, monkeypatch, inline_max: int):
    monkeypatch.setattr(search, "INLINE_MAX", inline_max)
    monkeypatch.setattr(paging, "SCANNED_ROWS_MAX", 3)
    ended, ready = succeeded(world, fairness_key="客户:42"), world.ready(fairness_key="客户:42").pk
    world.ready(fairness_key="客户:421"), world.ready(), world.ready()
    World(f.make_tenant()).ready(fairness_key="客户:42")
    rights.restrict_to_applications(operator.user.pk, "o", frozenset({world.tenant.application_id}), actor=SYSTEM)

    assert found(operator, "?q=客户:42") == [ready, ended]
    assert found(operator, "?q=客户:42&state__exact=READY") == [ready]
    assert [row["task_id"] for row in csv_rows(operator, "?q=客户:42")] == [ended, ready]


@pytest.mark.parametrize("inline_max", [search.INLINE_MAX, 1])
@pytest.mark.parametrize("tagged", [1, 2])
def test_a_fairness_key_hides_no_task_with_the_same_tag(world: World, viewer, monkeypatch, inline_max, tagged):
    monkeypatch.setattr(search, "INLINE_MAX", inline_max)
    wanted = f.submit_many(world.tenant, 2, fairness_key="acme") + f.submit_many(world.tenant, tagged, tags=("acme",))
    world.ready()

    assert sorted(found(viewer, "?q=acme")) == sorted(wanted)


def test_the_search_does_not_reveal_another_tenants_fairness_key(world: World, viewer):
    World(f.make_tenant()).ready(fairness_key="acme")
    rights.restrict_to_applications(viewer.user.pk, "v", frozenset({world.tenant.application_id}), actor=SYSTEM)

    assert listed(viewer, "?q=acme").scan.search_mode == listed(viewer, "?q=nobody").scan.search_mode


def test_a_sequence_whose_tasks_have_ended_is_found_with_any_permission(world: World, viewer, operator):
    first, second, _other = (succeeded(world, sequence_key=key) for key in ("order:22", "order:22", "order:221"))
    failed = world.failed()

    for client in (viewer, operator):
        assert found(client, "?q=order:22") == [second, first]
        assert found(client, "?q=BROKEN") == [failed.pk]


def test_the_search_for_an_ended_sequence_reads_a_bounded_range_and_says_so(world: World, viewer, monkeypatch):
    monkeypatch.setattr(paging, "SCANNED_ROWS_MAX", 2)
    ended = succeeded(world, sequence_key="order:22")
    world.ready(), world.ready()

    page = listed(viewer, "?q=order:22")

    assert (page.result_list, page.scanned_rows) == ([], 2)
    assert found(viewer, page.continue_address) == [ended]


def test_a_sequence_that_goes_on_links_to_its_ended_tasks(world: World, viewer):
    ended, head = succeeded(world, sequence_key="a&b"), world.ready(sequence_key="a&b").pk
    World(f.make_tenant()).ready(sequence_key="a&b")

    assert "To include the ended tasks of this sequence" in text(viewer.get(TASKS, {"q": "a&b", "_by": "exact"}))
    assert {head, ended} <= set(found(viewer, "?q=a%26b"))
    tab = text(viewer.get(detail(task(ended)), {"tab": "sequence"}))
    (address,) = re.findall(f'href="{TASKS}([^"]+)">Find all tasks of this sequence', tab)
    assert found(viewer, html.unescape(address)) == [head, ended]
