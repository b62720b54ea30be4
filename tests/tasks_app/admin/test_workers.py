"""The list and the page of workers: status, versions and handlers."""

import json
from typing import Any

import pytest
from django.urls import reverse

from tasks_app.models import Node, OperatorTenant
from tests.tasks_app.admin.world import World, detail, text
from tests.tasks_app.factories import make_tenant, now
from workers_app import admin as workers_admin

LIST = "/admin/workers_app/workersession/"
SDK = "orbit-sdk/1.1.0 python"


def names(client: Any, **query: str) -> set[str]:
    return {row.worker_name for row in client.get(LIST, query).context["cl"].result_list}


def worker(world: World, name: str, sdk: str | None, *handlers: tuple[str, str], **columns: Any) -> Any:
    return world.worker_session(worker_name=name, sdk=sdk, handlers=json.dumps(handlers, ensure_ascii=False), **columns)


@pytest.fixture
def deploy(world: World) -> None:
    """Workers in the middle of a deploy."""
    worker(world, "old", "orbit-sdk/1.0.0 python", ("mail.send", "v1"), ("report", "v2"))
    worker(world, "new", f"{SDK} app/2.4", ("mail.send", "v2"), ('发票 "100%"', "v1"))
    worker(world, "canary", f"{SDK} app/2.4-rc", ("mail.send_all", "v2"))
    worker(world, "gone", f"{SDK} app/2.3", ("mail.send", "v1"), connection_id=None, disconnected_at=now())
    worker(world, "custom", None, ("MAIL.SEND", "V1"))


@pytest.mark.smoke
def test_workers_are_filtered_by_handler_and_version(deploy: None, viewer):
    assert names(viewer, handler_name="mail.send") == {"old", "new", "gone"}
    assert names(viewer, handler_name="mail.send", connected="1") == {"old", "new"}
    assert names(viewer, handler_name="mail.send", handler_version="v2") == {"new"}
    assert names(viewer, handler_version="v2") == {"old", "new", "canary"}
    assert names(viewer, handler_name='发票 "100%"') == {"new"}
    assert names(viewer, app_version="2.4") == {"new"}
    assert names(viewer, app_version="2.3") == {"gone"}
    assert names(viewer, sdk_version=SDK) == {"new", "canary", "gone"}
    assert names(viewer, sdk_version="orbit-sdk/1.0.0 python") == {"old"}


def test_a_value_that_no_worker_has_finds_nothing(world: World, viewer):
    worker(world, "custom", None, ("h", "v1"))
    for parameter in ("handler_name", "handler_version", "app_version", "sdk_version"):
        for value in ("%", "😀" * 3000):
            assert names(viewer, **{parameter: value}) == set(), parameter


def test_the_version_filters_count_the_operators_own_connected_workers(deploy: None, world: World, viewer):
    worker(World(make_tenant()), "foreign", f"{SDK} app/secret", ("h", "v1"))
    OperatorTenant.objects.create(user_id=viewer.user.pk, application_id=world.tenant.application_id)
    page = text(viewer.get(LIST))
    assert f"{SDK} (2 connected)" in page and "2.4-rc (1 connected)" in page
    assert "2.3 (" not in page and "secret" not in page


def test_the_list_says_how_many_handlers_it_leaves_out_and_the_page_has_all(world: World, viewer):
    session = worker(world, "w", f"{SDK} app/2.4", *((f"job{number}", "v1") for number in range(7)))
    assert "and 5 more handlers" in text(viewer.get(LIST))
    page = text(viewer.get(detail(session)))
    assert "Handlers (7)" in page and "job6" in page and ">2.4<" in page


def test_the_page_counts_every_held_task_and_links_to_those_it_leaves_out(world: World, viewer, monkeypatch):
    monkeypatch.setattr(workers_admin, "OWNED_SHOWN_MAX", 2)
    for _ in range(3):
        world.started()
    session = world.worker_session(session_id=world.tenant.session_id)
    page = text(viewer.get(detail(session)))
    assert "3 / 4" in page and "Showing the oldest 2 of 3 tasks." in page
    assert f"{reverse('admin:tasks_app_task_changelist')}?worker=w1" in page


def test_the_status_tells_connected_draining_unresponsive_and_disconnected_apart(world: World, viewer):
    sessions = {
        "Connected": world.worker_session(),
        "Draining": world.worker_session(drain_requested_at=now()),
        "Unresponsive": world.worker_session(seen_at=1),
        "Disconnected": world.worker_session(seen_at=1, connection_id=None, disconnected_at=1),
    }
    for status, session in sessions.items():
        assert f">{status}</span>" in viewer.get(detail(session)).context["status"]


def test_the_page_of_a_crashed_node_says_that_it_is_unresponsive(administrator):
    node = Node.objects.create(node_id="gone", incarnation="a" * 32, state="SERVING", started_at=1, heartbeat_at=1)
    assert ">Unresponsive</span>" in administrator.get(detail(node)).content.decode()


@pytest.mark.each_engine
def test_the_list_shows_each_workers_queues_and_busy_slots(world: World, viewer, monkeypatch):
    monkeypatch.setattr(workers_admin, "QUEUES_IN_LIST_MAX", 1)
    world.failed(), world.started(), world.started(), world.ready()
    world.worker_session(session_id=world.tenant.session_id)
    world.worker_session(capacity=8, queue_ids=json.dumps([world.tenant.queue_id, world.unused_queue().pk]))
    page = text(viewer.get(LIST))
    assert ">2 / 4<" in page and ">0 / 8<" in page
    assert f">{world.queue().name}<" in page and page.count("+1 more") == 1


def test_prefetched_tasks_use_no_slot(world: World, viewer):
    world.started(), world.started()
    session = world.worker_session(session_id=world.tenant.session_id, capacity=1)
    assert ">1 / 1<" in text(viewer.get(LIST)) and ">1 / 1<" in text(viewer.get(detail(session)))


def test_celerys_built_in_tasks_are_left_out(world: World, viewer):
    session = worker(world, "w", SDK, ("celery.chain", "celery"), ("celery.harvest", "v1"), ("shop.mail", "celery"))
    for address in (LIST, detail(session)):
        page = text(viewer.get(address))
        assert "shop.mail" in page and "celery.harvest" in page and "more handler" not in page
        assert ">celery.chain" not in page
    assert "built-in tasks are not listed" in page


def test_the_page_says_why_the_server_closed_the_connection(world: World, viewer):
    closure = {"closed_at": now(), "close_code": 4400, "close_reason": "<b>: is not a known field"}
    gone = worker(world, "gone", SDK, connected_at=1, connection_id=None, disconnected_at=now(), **closure)
    page = viewer.get(detail(gone)).content.decode()
    assert "The worker sent an invalid message." in page and "4400 &lt;b&gt;: is not a known field" in page
    assert "reconnected" not in page
    assert "It has reconnected since." in text(viewer.get(detail(worker(world, "back", SDK, **closure))))
    assert "The server closed" not in text(viewer.get(detail(worker(world, "healthy", SDK))))
