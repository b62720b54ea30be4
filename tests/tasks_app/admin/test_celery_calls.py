"""The site names a Celery task by its call and ID, and shows nothing that its caller has hidden."""

import json
import re
from importlib import import_module
from types import SimpleNamespace

import pytest
from django.apps import apps
from django.db import connection

from tasks_app.models import Handler
from tests.support.admin.lists import download
from tests.support.sdk.celery_payloads import CELERY_ID, HIDDEN, SHOWN, payload
from tests.tasks_app.admin.world import TASKS, World, detail


def failed(world: World, document: dict, **fields):
    task = world.failed(payload=json.dumps(document, separators=(",", ":")), **fields)
    Handler.objects.update(handler="documents.tasks.consume_file", handler_version="celery")
    return task


@pytest.mark.parametrize(("document", "arguments"), SHOWN.values(), ids=SHOWN)
def test_the_page_and_the_list_lead_with_the_call_and_the_id(world, operator, document, arguments):
    task = failed(world, document, key=f"{CELERY_ID}:django:orbit-outbox:{'a' * 22}")
    for address in (detail(task), f"{TASKS}?q=consume_file", f"{TASKS}?q={CELERY_ID}"):
        page = operator.get(address, follow=True).text.replace("&#x27;", "'").replace("&quot;", '"')
        assert f"consume_file({arguments})" in re.sub(r"<[^>]*>", "", page)
        assert f">{CELERY_ID}<" in page
    assert task.pk not in operator.get(f"{TASKS}?q=_file").text


@pytest.mark.each_engine
@pytest.mark.parametrize("document", HIDDEN.values(), ids=HIDDEN)
def test_no_page_export_or_search_reveals_hidden_arguments(world, administrator, document):
    task = failed(world, document)
    pages = [
        TASKS,
        *(f"{TASKS}{task.pk}/{one}/" for one in ("change", "json/payload", "do/replay", "do/edit-and-replay")),
    ]
    shown = "".join(administrator.get(page).text for page in pages)
    shown += download(administrator, format="jsonl", with_payloads="on")
    assert "The payload is hidden" in shown and "s3cret" not in shown
    for lookup in ("payload_text", "payload__contains"):
        assert task.pk not in administrator.get(TASKS, {lookup: "s3c"}, follow=True).text
    assert task.pk in administrator.get(TASKS, {"payload_text": "a.pdf"}, follow=True).text


def migrated(task):
    import_module("tasks_app.migrations.0078_mark_celery_payloads").mark(apps, SimpleNamespace(connection=connection))
    task.refresh_from_db()
    return task


@pytest.mark.each_engine
@pytest.mark.parametrize("document", HIDDEN.values(), ids=HIDDEN)
def test_the_migration_shows_no_payload_that_may_hide_something(world, document):
    assert json.loads(migrated(failed(world, document)).payload) == document


@pytest.mark.smoke
@pytest.mark.each_engine
@pytest.mark.parametrize("hidden", [False, None])
def test_an_ordinary_call_can_be_read_searched_and_edited(world, administrator, hidden):
    task = migrated(failed(world, payload(hidden=hidden)))
    assert json.loads(task.payload) == payload(hidden=False)
    assert administrator.get(f"{TASKS}{task.pk}/json/payload/").text == task.payload
    assert "do/edit-and-replay/" in administrator.get(detail(task)).text
    assert task.pk in administrator.get(TASKS, {"payload_text": "a.pdf"}, follow=True).text


def test_a_sensitive_task_has_its_id_but_no_arguments(world, administrator):
    page = administrator.get(detail(failed(world, payload(), sensitive=True))).text
    assert CELERY_ID in page and "a.pdf" not in page
