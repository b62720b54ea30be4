"""A search that finds nothing links to the filter that covers what the search box does not."""

import html
import re

from django.test import Client
from django.urls import reverse

from tests.tasks_app.admin.world import World, url
from tests.tasks_app.factories import submit

TASKS = url("task_changelist")


def suggestions(client: Client, path: str, **query: str) -> list[str]:
    page = client.get(path, query).content.decode()
    return [html.unescape(address) for address in re.findall(r'orbit-search-suggestion" href="([^"]*)"', page)]


def test_a_task_search_suggests_the_payload_filter_and_keeps_other_filters(world: World, administrator):
    task_id = submit(world.tenant, payload='{"order": "SO&48213"}')
    (address,) = suggestions(administrator, TASKS, q=" SO&48213 ", state__exact="READY", _by="prefix")
    assert address == "?state__exact=READY&payload_text=SO%2648213"
    assert [task.pk for task in administrator.get(TASKS + address).context["cl"].result_list] == [task_id]
    assert suggestions(administrator, TASKS, q=task_id) == []


def test_the_payload_filter_is_not_suggested_without_the_permission(world: World, viewer):
    assert suggestions(viewer, TASKS, q="SO-48213") == []


def test_a_worker_search_suggests_the_handler_filter(world: World, viewer):
    workers = reverse("admin:workers_app_workersession_changelist")
    assert suggestions(viewer, workers, q="fulfil") == ["?handler_name=fulfil"]
