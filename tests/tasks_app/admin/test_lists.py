"""Lists of any length: pages by key, filters that are questions, addresses that can be sent, bounded work."""

import json
import re
from typing import Any
from urllib.parse import quote

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from tasks_app.admin.lists import paging
from tasks_app.admin.tasks.task_admin import TaskAdmin
from tasks_app.ids import new_id
from tasks_app.instants import to_datetime
from tasks_app.models import Attempt, IdempotencyRecord, Namespace, Node, NodeState, Task
from tests.support.admin.lists import found, ids_of, listed
from tests.tasks_app.admin.world import TASKS, World, text, url
from tests.tasks_app.factories import (
    accept,
    change_queue,
    make_credential,
    make_queue,
    make_tenant,
    now,
    set_columns,
    submit,
)

pytestmark = pytest.mark.each_engine


class TestPages:
    @pytest.fixture(autouse=True)
    def three_a_page(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(TaskAdmin, "list_per_page", 3)

    @pytest.mark.smoke
    @pytest.mark.parametrize("oldest", [False, True])
    def test_forth_and_back_shows_every_row_once(self, world: World, viewer, oldest: bool):
        made = [submit(world.tenant) for _ in range(8)]
        page = listed(viewer, "?_oldest=1" if oldest else "")
        pages = [ids_of(page)]
        while page.next_address:
            page = listed(viewer, page.next_address)
            pages.append(ids_of(page))
        assert sum(pages, []) == (made if oldest else made[::-1])
        for before in pages[-2::-1]:
            page = listed(viewer, page.previous_address)
            assert ids_of(page) == before
        assert page.previous_address is None

    def test_an_address_shows_the_same_rows_when_others_came(self, world: World, viewer):
        for _ in range(5):
            submit(world.tenant)
        second = listed(viewer).next_address
        before = found(viewer, second)
        submit(world.tenant)
        assert found(viewer, second) == before

    def test_paging_keeps_the_filter_and_a_new_filter_starts_at_the_first_page(self, world: World, viewer):
        for number in range(5):
            submit(world.tenant, priority=number % 2)
        page = listed(viewer, "?urgency=0&_oldest=1")
        further = listed(viewer, "?urgency=0")
        assert len(ids_of(page)) == 3 and page.next_address is None
        assert ids_of(further) == ids_of(page)[::-1]
        assert 'name="_after"' not in viewer.get(f"{TASKS}?_after={ids_of(page)[0]}").text
        assert "_after" not in listed(viewer, f"?_after={ids_of(page)[0]}").get_query_string({"urgency": "1"})

    def test_a_key_that_is_none_is_no_page(self, world: World, viewer):
        response = viewer.get(url("planfiring_changelist") + "?_after=zzz")
        assert response.status_code == 302 and response["Location"].endswith("?e=1")

    def test_what_no_index_answers_is_looked_through_in_bounded_steps(self, world: World, viewer, monkeypatch):
        monkeypatch.setattr(paging, "SCANNED_ROWS_MAX", 4)
        rare = submit(world.tenant, priority=7)
        for _ in range(9):
            submit(world.tenant)
        page, steps = listed(viewer, "?urgency=7"), 1
        assert ids_of(page) == [] and page.scanned_rows == 4
        searched = text(viewer.get(TASKS + "?q=nothing"))
        assert "This page searched 4 rows. There may be more matches." in searched
        while not ids_of(page):
            page, steps = listed(viewer, page.next_address), steps + 1
        assert ids_of(page) == [rare] and steps == 3 and page.next_address is None

    def test_no_list_uses_an_offset_or_a_count(self, world: World, viewer):
        for _ in range(7):
            submit(world.tenant)
        second = listed(viewer).next_address
        with CaptureQueriesContext(connection) as captured:
            listed(viewer, second)
        of_tasks = [query["sql"] for query in captured if "orbit_task" in query["sql"]]
        pages = [sql for sql in of_tasks if " LIMIT 4" in sql]
        assert pages and not any("OFFSET" in sql for sql in pages)
        assert not any("COUNT(" in sql and "LIMIT" not in sql for sql in of_tasks)


class TestQuestions:
    @pytest.mark.smoke
    def test_each_filter_finds_its_tasks_and_no_others(self, world: World, viewer):
        unknown, dead = world.unknown().task_id, world.failed().task_id
        running, slow, stopping = (world.started().task.task_id for _ in range(3))
        late, fresh = submit(world.tenant), submit(world.tenant, handler="another")
        foreign = submit(other := make_tenant())
        set_columns(slow, started_at=now() - 601_000_000)
        set_columns(stopping, cancel_requested_at=now())
        set_columns(late, available_at=now() - 601_000_000)
        everything = [unknown, dead, running, slow, stopping, late, fresh, foreign]
        expected = {
            "attention=UNKNOWN": [unknown],
            "attention=DEAD": [dead],
            "question=held": [running, slow, stopping],
            "question=slow": [slow],
            "question=stopping": [stopping],
            "question=late": [late],
            "question=lost": [unknown],
            "question=retried": [],
            "question=yielded": [],
            "code=BROKEN": [dead],
            "code=nothing": [],
            "handler_name=another": [fresh],
            "made=15m": everything,
            "made=nonsense": [],
            f"queue__queue_id__exact={other.queue_id}": [foreign],
            f"namespace__namespace_id__exact={other.namespace_id}": [foreign],
        }
        assert {query: found(viewer, f"?_oldest=1&{query}") for query in expected} == expected

    def test_one_field_finds_ids_keys_handlers_codes_and_words(self, world: World, operator, viewer):
        failed = world.failed(key="order-4711", resource_key="account-1")
        submit(world.tenant, handler="another")
        attempt = Attempt.objects.get()
        message = json.loads(failed.error)["message"]
        for words in (failed.pk, attempt.pk, "order-4711", "order-4", "account-1", "h", failed.error_code):
            assert found(viewer, f"?q={quote(words)}") == [failed.task_id], words
        assert found(operator, f"?q={quote(message[2:].upper())}") == [failed.task_id]
        assert found(operator, "?q=nothing") == []
        assert found(viewer, f"?q={quote(message)}") == [], "errors are hidden from viewers"

    def test_failures_say_what_went_wrong_and_whether_somebody_dealt_with_it(self, world: World, viewer, operator):
        waiting, replayed = world.failed(), world.retried()
        message = json.loads(waiting.error)["message"]
        address = TASKS + "?state__exact=FAILED"
        page = operator.get(address).content.decode()
        assert message in page and "Failed, replayed" in page
        assert message not in viewer.get(address).content.decode()
        assert replayed.task_id not in found(viewer, "?attention=DEAD")

    @pytest.mark.parametrize("name", ["attempt", "event", "idempotencyrecord"])
    def test_a_search_is_for_whole_values(self, world: World, viewer, name: str):
        accept(world.tenant, key="order-4711")
        offer = world.started()
        assert found(viewer, f"?q={offer.task.task_id}", name)
        assert not found(viewer, f"?q={offer.task.task_id[:-1]}", name)
        if name == "idempotencyrecord":
            assert len(found(viewer, "?q=order-4711", name)) == 1
            assert not found(viewer, "?q=ORDER-4711", name)


def test_no_address_filters_by_a_column_that_the_reader_may_not_see(world: World, viewer, operator, administrator):
    """Whether a list is empty would give the value away, one character after the other."""
    failed = world.failed(payload='"canary"')
    for model, column in (("task", "payload"), ("task", "result"), ("task", "error"), ("attempt", "error")):
        assert viewer.get(url(f"{model}_changelist"), {f"{column}__contains": "c"}).status_code == 400, column
    assert found(operator, "?payload__contains=canary") == [failed.task_id]
    assert administrator.get(url("webhook_changelist"), {"secret__startswith": "whsec_"}).status_code == 400


@pytest.mark.parametrize("model", [Task, IdempotencyRecord])
def test_a_list_reads_its_rows_without_a_join(world: World, viewer, model: Any):
    """Joined, MariaDB may begin at the small table and sort all rows of the large one: seconds at a million tasks."""
    submit(world.tenant)
    with CaptureQueriesContext(connection) as done:
        assert len(found(viewer, model=model._meta.model_name)) == 1
    reads = [one["sql"] for one in done if f"FROM {connection.ops.quote_name(model._meta.db_table)}" in one["sql"]]
    assert reads and not [sql for sql in reads if re.search(r" JOIN (?!\(SELECT\))", sql)]  # except index hints


def test_silent_nodes_are_found_and_said_to_be_silent(viewer):
    rows = {"state": NodeState.SERVING, "roles": "api", "version": "1", "started_at": to_datetime(now())}
    for node_id, age_us in (("talks", 0), ("silent", 60_000_000), ("ended", 60_000_000)):
        state = {"state": NodeState.STOPPED} if node_id == "ended" else {}
        at = to_datetime(now() - age_us)
        Node.objects.create(**{**rows, **state}, node_id=node_id, incarnation=new_id(now()), heartbeat_at=at)
    assert found(viewer, "?silent=1", "node") == ["silent"]
    assert viewer.get(url("node_changelist")).content.decode().count("(unresponsive)") == 1


def test_queues_at_their_concurrency_limit_are_found(world: World, viewer):
    world.started()
    change_queue(world.tenant, max_running=1)
    assert found(viewer, "?full=1", "queue") == [world.tenant.queue_id]


def test_queues_at_their_limit_are_found(world: World, viewer):
    make_queue(world.tenant)
    world.ready()
    assert found(viewer, "?full=1", "queue") == []
    change_queue(world.tenant, max_unfinished=1)
    assert found(viewer, "?full=1", "queue") == [world.tenant.queue_id]


@pytest.mark.parametrize("name", ["task", "queue"])
def test_a_list_says_whose_rows_they_are_without_a_query_for_each(world: World, viewer, name: str):
    """Ten tenants call their namespace `main`."""
    submit(world.tenant)
    listed(viewer, model=name)
    with CaptureQueriesContext(connection) as of_one:
        listed(viewer, model=name)
    others = [make_tenant() for _ in range(3)]
    for other in others:
        submit(other)
    with CaptureQueriesContext(connection) as of_four:
        page = viewer.get(url(f"{name}_changelist")).content.decode()
    numbers = [sum("attention" not in query["sql"] for query in queries) for queries in (of_one, of_four)]
    assert numbers[0] == numbers[1], "but for the numbers in the menu, which are counted now and then"
    owners = Namespace.objects.filter(namespace_id__in=[one.namespace_id for one in (world.tenant, *others)])
    assert all(str(owner) in page and owner.application.name in str(owner) for owner in owners)


def test_the_scopes_of_credentials_name_their_queues(world: World, administrator):
    make_credential(world.tenant, queue_ids=[world.tenant.queue_id])
    assert str(world.queue()) in text(administrator.get(url("credentialqueue_changelist")))


def test_the_task_list_has_no_empty_column(world: World, viewer):
    optional = {"details", "run_time"}
    world.worker_session()
    world.ready()
    assert optional.isdisjoint(listed(viewer).list_display)
    world.failed()
    assert optional.issubset(listed(viewer).list_display)
