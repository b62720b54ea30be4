"""A list that no index can filter reads a bounded range of rows per page, and paging still finds every match."""

from typing import Any

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from tasks_app.admin.dashboard import index
from tasks_app.admin.lists import paging
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.operators import rights
from tasks_app.models import AuditEntry, Event, IdempotencyRecord
from tests.tasks_app.admin.world import World, url
from tests.tasks_app.factories import make_tenant, submit

pytestmark = pytest.mark.each_engine


def tie(client: Any, *worlds: World) -> None:
    applications = frozenset(world.tenant.application_id for world in worlds)
    rights.restrict_to_applications(client.user.pk, client.user.username, applications, actor=SYSTEM)


def all_pages(client: Any, model: str, query: str) -> list[Any]:
    """Follows the "Next" links, and returns each page's change list."""
    pages = []
    while query:
        pages.append(client.get(url(f"{model}_changelist") + query).context["cl"])
        query = pages[-1].next_address
    return pages


@pytest.mark.parametrize("oldest", ["0", "1"])
def test_a_scan_of_several_namespaces_reads_only_their_tasks(world: World, viewer, monkeypatch, oldest):
    monkeypatch.setattr(paging, "SCANNED_ROWS_MAX", 3)
    second, foreign = World(make_tenant()), World(make_tenant())
    owners = [world, world, world, foreign, world, second, foreign, second, second, second]
    submitted = [(owner, owner.ready().task_id) for owner in owners]
    tie(viewer, world, second)

    pages = all_pages(viewer, "task", f"?_oldest={oldest}")

    own = sorted((task_id for owner, task_id in submitted if owner is not foreign), reverse=oldest == "0")
    assert [[task.pk for task in page.result_list] for page in pages] == [own[:3], own[3:6], own[6:]]


@pytest.mark.parametrize("oldest", ["0", "1"])
@pytest.mark.parametrize("model", [Event, IdempotencyRecord, AuditEntry])
def test_a_scan_stops_among_other_tenants_rows_without_revealing_them(world: World, viewer, monkeypatch, model, oldest):
    monkeypatch.setattr(paging, "SCANNED_ROWS_MAX", 3)
    foreign = World(make_tenant())
    for owner in (world, *[foreign] * 7, world):
        submit(owner.tenant)
    tie(viewer, world)

    pages = all_pages(viewer, model._meta.model_name, f"?_oldest={oldest}")

    own = model.objects.filter(namespace_id=world.tenant.namespace_id)
    assert sorted(row.pk for page in pages for row in page.result_list) == sorted(row.pk for row in own)
    assert any(page.scanned_rows and not page.result_list for page in pages)
    links = " ".join(page.next_address or "" for page in pages)
    assert not [row.pk for row in model.objects.exclude(pk__in=own) if row.pk in links]


def test_a_scan_names_its_index_on_mariadb(world: World, viewer):
    """Left to choose, MariaDB reads all tasks of the namespace or queue, not only the page's range."""
    task = world.ready()
    with CaptureQueriesContext(connection) as queries:
        [page] = all_pages(viewer, "task", f"?queue__queue_id__exact={world.tenant.queue_id}")

    assert [row.pk for row in page.result_list] == [task.task_id]
    hinted = [query for query in queries if "FORCE INDEX (task_in_namespace)" in query["sql"]]
    assert len(hinted) == (2 if connection.vendor == "mysql" else 0)


def test_menu_badges_cost_the_same_for_any_number_of_namespaces(world: World, viewer):
    request = viewer.get(url("node_changelist")).wsgi_request
    for one in (world, *(World(make_tenant()) for _ in range(3))):
        one.failed()
    index.clear_attention_cache()

    with CaptureQueriesContext(connection) as queries:
        assert index.dead_badge(request) == "4"
    assert len(queries) <= 2


def test_a_filter_on_dead_letters_reads_a_bounded_number_of_them(world: World, viewer, monkeypatch):
    monkeypatch.setattr(paging, "SCANNED_ROWS_MAX", 2)
    dead = [world.failed().task_id for _ in range(3)]
    world.ready()

    pages = all_pages(viewer, "task", "?attention=DEAD&_oldest=1")

    assert [([task.pk for task in page.result_list], page.scanned_rows) for page in pages] == [
        (dead[:2], 2),
        (dead[2:], None),
    ]
