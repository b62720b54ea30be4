"""Searches and filters of the admin lists find every match, or say how far they got."""

import json
import re
from collections.abc import Iterator
from datetime import timedelta
from html import unescape
from typing import Any
from urllib.parse import urlencode

import pytest
from django.contrib import admin
from django.test import Client, RequestFactory
from django.utils import translation

from tasks_app.admin.display import columns
from tasks_app.admin.lists import paging, search
from tasks_app.admin.tasks import task_search
from tasks_app.admin.tasks.task_admin import TaskAdmin
from tasks_app.contract.idempotency_keys import new_outbox_key
from tasks_app.ids import id_floor
from tasks_app.instants import format_rfc3339, from_datetime, to_datetime
from tasks_app.models import AuditEntry, Credential, IdempotencyRecord, Task
from tests.support.admin.lists import found, ids_of, listed
from tests.tasks_app.admin.world import TASKS, World, send, text, url
from tests.tasks_app.factories import cancel, make_tenant, now, submit

DAY_US = 86_400_000_000


@pytest.fixture(autouse=True)
def delete_copies(world: World) -> Iterator[None]:
    """Copies have no events, so they must be gone before the consistency check that follows each test."""
    yield
    for model in (Task, IdempotencyRecord):
        model.objects.filter(task_id__endswith="0" * 16).delete()


def copies(task: Task, keys: list[str], *, first_at_us: int) -> list[str]:
    """Stores a copy of the task for each idempotency key, one millisecond apart."""
    stored = {field.attname: getattr(task, field.attname) for field in Task._meta.fields if not field.generated}
    tasks, records = [], []
    for number, key in enumerate(keys):
        at_us = first_at_us + number * 1000
        shared = {"task_id": id_floor(at_us), "namespace_id": task.namespace_id, "created_at": at_us}
        tasks.append(Task(**stored | shared))
        receipt = {"operation": "task.submit", "idempotency_key": key, "digest": bytes(32), "queue_id": task.queue_id}
        records.append(IdempotencyRecord(record_id=id_floor(at_us), **shared, **receipt))
    Task.objects.bulk_create(tasks)
    IdempotencyRecord.objects.bulk_create(records)
    return [one.task_id for one in tasks]


def on_all_pages(client: Client, query: str, model: str = "task") -> list[str]:
    page = listed(client, query, model)
    task_ids = ids_of(page)
    while page.next_address:
        page = listed(client, page.next_address, model)
        task_ids += ids_of(page)
    return task_ids


def matching(client: Any, query: str) -> list[str]:
    request = RequestFactory().get(TASKS + query)
    request.user = client.user
    pages: Any = admin.site.get_model_admin(Task)
    return [row["task_id"] for batch in pages.matching(request, "task_id") for row in batch]


@pytest.mark.parametrize("inline_max", [search.INLINE_MAX, 20])
def test_a_key_prefix_finds_dead_letters_behind_hundreds_of_other_matches(
    world: World, viewer, monkeypatch, inline_max
):
    monkeypatch.setattr(search, "INLINE_MAX", inline_max)
    monkeypatch.setattr(paging, "SCANNED_ROWS_MAX", 30)
    failed, ready = world.failed(key="other"), world.ready()
    copies(ready, [f"order-{number}" for number in range(210)], first_at_us=now() - 2 * DAY_US)
    dead = copies(failed, [f"order-x{number}" for number in range(8)], first_at_us=now() - DAY_US)

    page = listed(viewer, "?q=order-&attention=DEAD&_oldest=1")

    assert ids_of(page) == dead and page.scanned_rows is None
    assert matching(viewer, "?q=order-&attention=DEAD") == dead


@pytest.mark.parametrize(
    "query", ["?q=order-&_by=prefix", "?q=order-&_by=prefix&state__exact=READY", "?q=account&_by=exact"]
)
def test_a_search_with_many_matches_reaches_each_of_them_once(world: World, viewer, monkeypatch, query: str):
    monkeypatch.setattr(search, "INLINE_MAX", 3)
    monkeypatch.setattr(paging, "SCANNED_ROWS_MAX", 7)
    monkeypatch.setattr(paging, "BATCH_ROWS", 2)
    monkeypatch.setattr(TaskAdmin, "list_per_page", 5)
    keyed, plain = world.ready(key="order-new", resource_key="account"), world.ready()
    old = copies(keyed, [f"order-{number}" for number in range(9)], first_at_us=now() - 2 * DAY_US)
    copies(plain, [f"refund-{number}" for number in range(9)], first_at_us=now() - DAY_US)

    assert on_all_pages(viewer, query) == [keyed.pk, *reversed(old)]
    assert matching(viewer, query) == [*old, keyed.pk]


@pytest.mark.parametrize("term", ["order-", "account"])
def test_a_scan_for_many_matches_starts_at_the_newest_one(world: World, viewer, monkeypatch, term: str):
    monkeypatch.setattr(search, "INLINE_MAX", 2)
    monkeypatch.setattr(paging, "SCANNED_ROWS_MAX", 5)
    keyed, plain = world.ready(key="order-0", resource_key="account"), world.ready()
    later = copies(keyed, ["order-1", "order-2"], first_at_us=now() + 1_000_000)
    copies(plain, [f"refund-{number}" for number in range(9)], first_at_us=now() + DAY_US)

    assert found(viewer, f"?q={term}") == [*reversed(later), keyed.pk]


def test_other_lists_do_not_cut_a_search_either(world: World, viewer, monkeypatch):
    monkeypatch.setattr(search, "INLINE_MAX", 1)
    failed = world.failed()
    world.ready()
    events = listed(viewer, f"?q={failed.pk}", "event").result_list
    assert [event.type for event in events] == ["FAILED", "STARTED", "ACCEPTED"]


@pytest.mark.smoke
def test_the_page_says_how_it_interpreted_the_search_and_offers_the_alternatives(world: World, viewer):
    exact, longer = (submit(world.tenant, key=key) for key in ("order-1", "order-10"))
    page = listed(viewer, "?q=order-1")
    links = {str(label): (address, is_current) for label, address, is_current in page.search_links}
    assert ids_of(page) == [longer, exact] and links["Everything"][1]
    assert found(viewer, links["ID, key or tag"][0]) == [exact]


@pytest.mark.each_engine
class TestEverythingThatPagesShow:
    def test_one_kind_of_match_hides_no_other(self, world: World, operator):
        failed = world.failed(payload='{"customer": "initech"}')
        others = [
            world.ready(key="initech-1"),
            world.ready(tags=("initech",)),
            world.ready(handler="initech"),
            world.ready(unique_key="initech"),
        ]
        world.ready()
        assert set(found(operator, "?q=initech")) == {failed.pk, *(task.pk for task in others)}

    def test_a_short_id_finds_its_task(self, world: World, viewer):
        wanted, _other = world.ready(), world.ready()
        for ellipsis in ("", "…", "..."):
            assert found(viewer, f"?q={ellipsis}{wanted.pk[-8:]}") == [wanted.pk]

    @pytest.mark.parametrize("ensure_ascii", [True, False])
    def test_an_error_is_found_by_its_values_in_any_case(self, world: World, operator, ensure_ascii: bool):
        wanted, _other = world.failed(), world.failed()
        message = 'Überweisung "a/b" 失败 😀 (100%)\nSMTP down at the café ' + "ü" * 600
        error = {"code": "BANK", "message": message, "details": {"status": 429, "next_step": "call"}}
        Task.objects.filter(pk=wanted.pk).update(error=json.dumps(error, ensure_ascii=ensure_ascii), error_code="BANK")
        shown = ["überweisung", "CAFÉ", "smtp DOWN", '"a/b" 失败 😀', "(100%) SMTP", "429", "bank", "BANK: Überw…"]
        for term in (*shown, message, f"BANK: {message}"):
            assert found(operator, "?" + urlencode({"q": term})) == [wanted.pk], term
        for term in ("message", '"message"', "detail", "next_step", "BROKEN: Überweisung", "1%0", "ΐ𐐨" * 500):
            assert found(operator, "?" + urlencode({"q": term})) == [], term

    def test_the_audit_log_finds_what_a_credential_did_and_what_was_done_to_it(self, world: World, viewer):
        credential_id = world.tenant.credential_id
        cancel(world.tenant, world.ready().pk)
        AuditEntry.objects.filter(action="task.cancel").update(actor=credential_id, actor_kind="CREDENTIAL")
        entries = listed(viewer, f"?q={credential_id}", "auditentry").result_list
        assert {"credential.issue", "task.cancel"} <= {entry.action for entry in entries}

    def test_the_audit_log_finds_an_objects_name_and_a_reason(self, world: World, operator):
        plan = world.plan()
        send(operator, "plan.pause", plan, reason="节假日")
        for term in (plan.name, "节假日"):
            entries = listed(operator, "?" + urlencode({"q": term}), "auditentry").result_list
            assert entries[0].action == "plan.pause" and {entry.object_id for entry in entries} == {plan.pk}

    def test_a_viewer_is_told_that_arguments_were_not_searched(self, world: World, viewer):
        world.failed(payload='"initech"')
        assert "permission to search in arguments" in text(viewer.get(TASKS + "?q=initech"))

    def test_the_first_page_has_the_indexed_matches_beyond_its_scan(self, world: World, operator, monkeypatch):
        monkeypatch.setattr(paging, "SCANNED_ROWS_MAX", 2)
        unscanned, keyed = world.ready(payload='"acme"'), world.ready(key="acme-1")
        _other, scanned = world.ready(), world.ready(payload='"acme"')

        page = listed(operator, "?q=acme")

        assert ids_of(page) == [scanned.pk, keyed.pk] and page.scanned_rows == 2
        assert page.early_modes == [("Key prefix", "?_by=prefix&q=acme")]
        assert found(operator, page.continue_address) == [keyed.pk, unscanned.pk]
        assert listed(operator, f"?q={unscanned.pk}").scanned_rows is None, "an ID needs no scan"


def test_a_chosen_mode_lasts_for_the_next_page_but_not_for_the_next_search(world: World, viewer, monkeypatch):
    monkeypatch.setattr(TaskAdmin, "list_per_page", 1)
    world.ready(key="order-1"), world.ready(key="order-2")
    response = viewer.get(TASKS + "?q=order-&_by=prefix&made=1h")
    search_form = text(response).partition('id="changelist-search"')[2].partition("</form>")[0]
    assert re.findall(r'name="(\w+)"', search_form) == ["q", "made"]
    assert "_by=prefix" in response.context["cl"].next_address


def test_a_credential_is_found_by_its_token_which_the_page_does_not_repeat(world: World, administrator):
    wanted, _other = Credential.objects.get(), world.credential()
    for term in (world.tenant.token, f"Bearer {world.tenant.token}", str(wanted)):
        response = administrator.get(url("credential_changelist"), {"q": term}, follow=True)
        assert ids_of(response.context["cl"]) == [wanted.pk] and world.tenant.token not in text(response)


def test_a_search_finds_a_deleted_queue(world: World, administrator):
    queue = world.unused_queue()
    send(administrator, "queue.delete", queue)
    assert found(administrator, f"?q={queue.pk}", "queue") == [queue.pk]


def test_a_few_old_tasks_in_one_state_are_on_the_first_page(world: World, viewer, monkeypatch):
    monkeypatch.setattr(paging, "SCANNED_ROWS_MAX", 2)
    waiting = world.waiting()
    for _ in range(3):
        world.ready()
    assert found(viewer, "?state__exact=SCHEDULED") == [waiting.pk]


def test_a_filter_applies_even_if_it_has_only_one_choice(world: World, viewer):
    world.ready()
    assert found(viewer, f"?queue__queue_id__exact={'0' * 32}") == []


def test_a_key_is_found_if_its_record_was_stamped_later_than_its_task(world: World):
    task = world.ready(key="order-1")
    IdempotencyRecord.objects.update(record_id=id_floor(from_datetime(task.created_at) + 900_000))
    assert task_search.idempotency_keys([task.pk]) == {task.pk: "order-1"}


class TestPayloadSearch:
    @pytest.mark.parametrize(
        ("payload", "value"),
        [
            ('{"order": 4711}', "4711"),
            ('{"name": "张伟"}', "张伟"),
            (json.dumps({"name": "张伟 😀"}), "张伟 😀"),
            ('{"name": "M\\u00FCller"}', "Müller"),
            ('{"path": "a\\/b"}', "a/b"),
            (json.dumps({"note": 'say "hi"'}), 'say "hi"'),
            ('{"rate": "100%"}', "%"),
        ],
    )
    def test_it_finds_a_value_however_it_was_escaped(self, world: World, operator, payload: str, value: str):
        wanted = submit(world.tenant, payload=payload)
        submit(world.tenant, payload='{"order": 1}')
        assert found(operator, "?" + urlencode({"payload_text": value})) == [wanted]

    def test_it_covers_one_day_unless_a_range_is_given_and_says_so(self, world: World, operator, monkeypatch):
        monkeypatch.setattr(paging, "SCANNED_ROWS_MAX", 2)
        recent, old_at = world.ready(payload='"needle"'), now() - 3 * DAY_US
        (old,) = copies(recent, ["old"], first_at_us=old_at)
        response = operator.get(TASKS + "?payload_text=needle")
        assert ids_of(response.context["cl"]) == [recent.pk] and response.context["cl"].scanned_rows is None
        assert "only tasks created in the last 24 hours" in text(response)
        assert found(operator, "?payload_text=needle&made=7d") == [recent.pk, old]
        assert found(operator, f"?payload_text=needle&created_before={format_rfc3339(old_at + 1)}") == [old]
        assert found(operator, f"?payload_text=needle&created_from={format_rfc3339(old_at + 1)}") == [recent.pk]

    def test_it_needs_the_permission_to_read_payloads(self, world: World, viewer):
        assert "Payload contains" not in text(viewer.get(TASKS))
        assert viewer.get(TASKS + "?payload_text=needle").status_code == 403


@pytest.mark.parametrize("query", ["created_from=yesterday", "question=typo", "state__exact=FALED"])
def test_an_invalid_filter_shows_an_error_and_matches_nothing(world: World, viewer, query: str):
    world.ready()
    page = listed(viewer, f"?{query}")
    assert ids_of(page) == [] and len(page.scan.errors) == 1
    assert matching(viewer, f"?{query}") == []


def test_an_unsupported_lookup_is_reported(world: World, operator):
    response = operator.get(TASKS + "?payload__regex=(", follow=True)
    assert "The URL contained an invalid filter." in text(response)


@pytest.mark.parametrize("value", ["😀\0", "9" * 10_000, "0001-01-01T00:00+23:59"], ids=["emoji", "long", "ancient"])
def test_no_value_causes_a_server_error(world: World, administrator, value: str):
    world.failed()
    texts = ("q", "handler_name", "worker", "code", "tag", "payload_text", "queue__queue_id__exact", "_after")
    queries = [dict.fromkeys(texts[:-1], value), {"q": value, "_after": value}, {"created_before": value}]
    queries += [{name: value} for name in ("task_id__startswith", "created_at__year", "created_at__gt", "priority")]
    for query in queries:
        assert administrator.get(TASKS, query).status_code in (200, 302), list(query)
    for model in ("attempt", "auditentry", "credential", "idempotencyrecord"):
        assert administrator.get(url(f"{model}_changelist"), {"q": value}).status_code == 200, model


def test_active_filters_are_named_and_can_be_removed(world: World, viewer):
    make_tenant()
    page = listed(viewer, f"?queue__queue_id__exact={world.tenant.queue_id}&made=1h&code=&task_id__in=a,b")
    shown = {value: without for _title, value, without in page.active_filters}
    assert set(shown) == {str(world.queue()), "In the last hour", "a,b"}
    assert "made" not in shown["In the last hour"] and "task_id__in" in shown["In the last hour"]


def test_a_row_leads_with_handler_and_key_and_says_what_the_task_waits_for(world: World, viewer):
    world.waiting()
    world.worker_session(handlers='[["send_receipt", "1"]]')
    world.ready(handler="send_receipt", key="order-4711")
    table = viewer.get(TASKS).text.partition('id="result_list"')[2]
    words = " ".join(unescape(re.sub(r"<[^>]*>", " ", table)).split())
    assert "send_receipt order-4711 – Ready" in words
    assert "Waiting for signal “approved”" in words


@pytest.mark.parametrize(
    ("seconds", "words"),
    [(0, "just now"), (-59, "59 s ago"), (-7199, "119 min ago"), (7200, "in 2 h"), (-259_200, "3 days ago")],
)
def test_relative_times(seconds: int, words: str):
    at = to_datetime(0) + timedelta(seconds=seconds)
    with translation.override("en"):
        assert f'title="{at:%Y-%m-%d %H:%M:%S} UTC">{words}<' in columns.relative_time(at, now_us=0)


def test_a_handler_is_found_with_or_without_its_version(world: World, viewer):
    first, second = (world.ready(handler="report", handler_version=version).task_id for version in ("v1", "v2"))

    assert set(on_all_pages(viewer, "?q=report")) == {first, second}
    assert on_all_pages(viewer, "?q=report%40v2") == on_all_pages(viewer, "?handler_name=report%40v2") == [second]
    assert on_all_pages(viewer, "?handler_name=report%40版本") == []


def test_celerys_id_finds_each_task_that_was_sent_with_it(world: World, viewer):
    celery_id = "0b1c7e0e-3c53-4d0b-9a55-6f1f0c1f7a11"
    keys = [new_outbox_key(label) for label in (celery_id, celery_id, "other")]
    *sent, _ = copies(world.ready(), keys, first_at_us=now() - DAY_US)

    assert sorted(on_all_pages(viewer, f"?q={celery_id}")) == sent
