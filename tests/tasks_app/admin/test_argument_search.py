"""The task search finds whole arguments, and says what it covered if it finds nothing."""

import html
import json
import re
from urllib.parse import urlencode
from uuid import UUID

import pytest
from kombu.utils import json as kombu_json

from tasks_app.admin.lists import paging, search
from tasks_app.admin.lists.json_search import TERM_CHARACTERS_MAX
from tasks_app.models import AuditEntry, Task
from tests.support.admin.bulk import confirmation
from tests.support.admin.lists import csv_rows, found
from tests.support.sdk.celery_payloads import HIDDEN
from tests.tasks_app.admin.world import TASKS, World, text
from tests.tasks_app.factories import submit

pytestmark = pytest.mark.each_engine


def call(*args: object, **kwargs: object) -> str:
    return str(kombu_json.dumps({"args": args, "kwargs": kwargs, "priority": 22}))


@pytest.mark.smoke
def test_only_whole_arguments_match(world: World, operator):
    payloads = {
        "first": '{"args":[22],"kwargs":{}}',
        "later": call({"a": [1, '"]\\']}, "\0", 22, 3),
        "named": call([1], other={"a": 1}, order_id=22),
        "string": call(order_id="22"),
        "user": call(user_id=22),
        "object": '{\n "order_id" : 22\n}',
        "similar": call(122, 220, -22, 22.5, "a,22,b", order_id=122),
        "nested": call([1, 22, 3], {"order_id": 22}, a={"order_id": 22, "args": [22]}),
        "typed": call(UUID(int=10), "张伟 (a+b)", paid=True, on={"$orbit.typed": "2026-01-02"}),
        "decimal": '{"args":[19.90E-0],"kwargs":{}}',
        "raw": '{"name":"张伟 (a+b)"}',
    }
    names = {submit(world.tenant, key=f"{name}.", payload=payload): name for name, payload in payloads.items()}
    expected = {
        "22": {"first", "later", "named", "string", "user", "object"},
        "order_id=22": {"named", "string", "object"},
        "order_id = '22'": {"string"},
        "id=22": set(),
        "priority=22": set(),
        "19.90": {"decimal"},
        "张伟 (a+b)": {"typed", "raw"},
        "张伟": set(),
        "😀" * (TERM_CHARACTERS_MAX - 2) + '"/': set(),
        **{term: {"typed"} for term in (str(UUID(int=10)), "paid=True", "on=2026-01-02")},
    }
    assert {term: {names[pk] for pk in found(operator, f"?{urlencode({'q': term})}")} for term in expected} == expected


def test_hidden_arguments_are_not_found(world: World, operator, viewer):
    shown = submit(world.tenant, payload=call("s3cret"))
    submit(world.tenant, payload=call("s3cret"), sensitive=True)
    for document in HIDDEN.values():
        submit(world.tenant, payload=json.dumps(document, separators=(",", ":")))
    for query in ("?q=s3cret", "?q=s3cret&_by=argument"):
        assert (found(operator, query), found(viewer, query)) == ([shown], [])


def test_exports_and_bulk_actions_follow_the_search_which_is_not_audited(world: World, operator):
    wanted, _other = (submit(world.tenant, payload=call(order_id=number)) for number in (22, 122))
    assert [row["task_id"] for row in csv_rows(operator, "?q=order_id%3D22")] == [wanted]
    assert operator.get(confirmation("cancel", "?q=22")).context["count"] == 1
    assert "order_id" not in str(AuditEntry.objects.values().get(action="tasks.export"))


def test_an_empty_search_names_its_period_and_suggests_tags(world: World, operator):
    periods = {"q=22": "the whole period", "q=22&made=1h": "only the period", 'q="a":1': "created in the last 24 hours"}
    for query, period in periods.items():
        page = text(operator.get(f"{TASKS}?{query}"))
        assert [one for one in periods.values() if one in page] == [period] and "give them a tag" in page


@pytest.mark.parametrize("value", [22, "<b>"])
def test_an_empty_search_by_name_offers_the_value_alone(world: World, operator, value):
    positional = submit(world.tenant, payload=call(value))

    page = operator.get(TASKS, {"q": f"order_id={value}", "made": "1h"}).content.decode()

    (address,) = re.findall(f'href="([^"]+)">Search for “{html.escape(str(value))}”', page)
    assert "made=1h" in address and found(operator, html.unescape(address)) == [positional]


@pytest.mark.parametrize("term", ["429", "status=429"])
@pytest.mark.parametrize("inline_max", [search.INLINE_MAX, 0], ids=["few keys", "many keys"])
def test_a_term_that_looks_like_an_argument_also_finds_errors_and_keys(
    world: World, operator, monkeypatch, term, inline_max
):
    monkeypatch.setattr(search, "INLINE_MAX", inline_max)
    with_argument = submit(world.tenant, key="a", payload=call(status=429))
    with_key = submit(world.tenant, key=f"{term}-report")
    with_error, _other = submit(world.tenant, key="b"), submit(world.tenant, key="c", payload=call(status=4290))
    Task.objects.filter(pk=with_error).update(error='{"message":"HTTP status=429"}', error_code="HTTP")
    query = f"?{urlencode({'q': term})}"

    expected = {with_argument, with_key, with_error}
    assert set(found(operator, query)) == {row["task_id"] for row in csv_rows(operator, query)} == expected
    assert found(operator, f"{query}&_by=argument") == [with_argument]
    assert found(operator, f"{query}&_by=prefix") == [with_key]


def test_a_number_finds_a_key_without_the_permission_to_read_arguments(world: World, viewer):
    with_key = submit(world.tenant, key="20270104-report")

    assert found(viewer, "?q=20270104") == [with_key]


def test_a_number_finds_keys_beyond_the_scanned_rows_at_once(world: World, operator, monkeypatch):
    monkeypatch.setattr(paging, "SCANNED_ROWS_MAX", 2)
    with_key = submit(world.tenant, key="20270104-report")
    for number in range(3):
        submit(world.tenant, key=f"later-{number}")

    assert found(operator, "?q=20270104") == [with_key]
