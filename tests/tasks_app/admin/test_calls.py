"""Lists of tasks show each call and its run time."""

import json
from datetime import UTC, date, datetime, time
from decimal import Decimal
from uuid import UUID

import pytest
from django.db import connection
from django.db.models import F
from django.test.utils import CaptureQueriesContext
from kombu.utils import json as kombu_json

from orbit_sdk.encoding.jsoncodec import MarkedDecimal, encode_text
from orbit_sdk.encoding.typed_marks import wrapped
from tasks_app.admin.display import calls
from tasks_app.contract.idempotency_keys import new_outbox_key
from tasks_app.models import Attempt, ResourceKey
from tests.support.admin.bulk import confirmation, kept
from tests.support.admin.lists import listed
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import TASKS, World, detail, url

CALL = '{"args": ["<b>"], "kwargs": {"order": 4711}}'
SHOWN = "&quot;&lt;b&gt;&quot;, order=4711"
LONG = "x" * 5000


@pytest.mark.parametrize(
    ("payload", "shown"),
    [
        ('{"id":"a","args":[1.10,[2,{"a":"],"}]],"kwargs":{"b":null},"priority":0}', '1.10, [2, {"a": "],"}], b=null'),
        ('{"kwargs":{"b":2},"more":{"args":[3]},"args":[1]}', "1, b=2"),
        ('{"args":[],"kwargs":{}}', ""),
        ("null", ""),
        ("[1,2]", "[1, 2]"),
        ('{"command":"ls","args":[1]}', 'command="ls", args=[1]'),
        (json.dumps("订单😀\n\u202e\ud800\\u0041"), r'"订单😀\n\u202e\ud800\\u0041"'),
        (json.dumps({"args": ["x" * 99, 2], "kwargs": {}}), f'"{"x" * 38}…, 2'),
        (json.dumps({"id": "a", "args": [1, LONG], "kwargs": {}}), f'1, "{"x" * 38}…'),
        (json.dumps({"args": [1], "kwargs": {}, "more": LONG}), "1"),
        (json.dumps({"args": [1] * 99, "kwargs": {}}), "1, " * 53 + "…"),
    ],
    ids=lambda value: value[:20],
)
def test_arguments_are_readable_and_visibly_shortened(payload: str, shown: str):
    assert calls.arguments_text(payload[: calls.READ_CHARACTERS_MAX + 1]) == shown


@pytest.mark.parametrize(
    ("encoded", "shown"),
    [
        (kombu_json.dumps(UUID(int=10)), '"00000000-0000-0000-0000-00000000000a"'),
        (kombu_json.dumps(datetime(2026, 9, 17, 14, 30, tzinfo=UTC)), '"2026-09-17T14:30:00+00:00"'),
        (kombu_json.dumps([date(2026, 9, 17), {"at": time(14)}]), '["2026-09-17", {"at": "14:00:00"}]'),
        (kombu_json.dumps([Decimal("1.10"), b"pdf", b"\xff"]), '["1.10", b"pdf", base64("/w==")]'),
        (kombu_json.dumps({"__type__": "money", "__value__": [Decimal(5), "EUR"]}), 'money(["5", "EUR"])'),
        ('{"__type__":"uuid","__value__":{"hex":"z"}}', 'uuid({"hex": "z"})'),
        ('{"__type__":"]","__value__":1}', '"]"(1)'),
        (encode_text([wrapped("P1D"), wrapped({"a": 1, "b": 2})]), '["P1D", {"a": 1, "b": 2}]'),
        (encode_text([MarkedDecimal("19.90"), MarkedDecimal("1E+3"), "1E-0"]), '[19.90, 1E+3, "1E-0"]'),
        ('{"$orbit.typed":1,"b":2}', '{"$orbit.typed": 1, "b": 2}'),
        ('{"__type__":"","__value__":1,"b":2}', '{"__type__": "", "__value__": 1, "b": 2}'),
    ],
)
def test_typed_values_are_shown_without_their_encoding(encoded: str, shown: str):
    assert calls.arguments_text(f'{{"args":[{encoded}],"kwargs":{{"a":{encoded}}}}}') == f"{shown}, a={shown}"


def test_a_typed_value_is_readable_without_its_end():
    assert calls.arguments_text(kombu_json.dumps({"args": [LONG.encode()], "kwargs": {}})) == f'b"{"x" * 37}…'


def test_a_payload_can_be_cut_anywhere():
    payload = kombu_json.dumps({"args": ['😀"\\', [{}], UUID(int=1), wrapped(b"a")], "kwargs": {"单": 4711}})
    for length in range(len(payload)):
        shown = calls.arguments_text(payload[:length].rjust(calls.READ_CHARACTERS_MAX + 1))
        assert shown.endswith("…") and shown.isprintable(), length


@pytest.mark.each_engine
@pytest.mark.parametrize("sensitive", [False, True])
def test_every_list_shows_only_arguments_that_may_be_read(world: World, operator, client_of, sensitive: bool):
    fields = {"payload": CALL, "sensitive": sensitive}
    world.failed(**fields), world.unknown(**fields)
    parent = world.started(resource_key="r", **fields)
    f.submit_child(world.tenant, parent, **fields)
    paths = [TASKS, confirmation(), url("resolve"), kept(operator, confirmation()), detail(ResourceKey.objects.get())]
    paths += [f"{TASKS}{f.id_of(parent)}/change/?tab=children"]
    paths += [detail(world.worker_session(session_id=world.tenant.session_id))]
    rights = operator.user.groups.get().permissions.exclude(codename="read_payload")
    restricted = client_of(rights=tuple(rights.values_list("codename", flat=True)))

    for path in paths:
        hidden = (operator if sensitive else restricted).get(path)
        assert hidden.status_code == 200 and "order=" not in hidden.text, path
        assert sensitive or SHOWN in operator.get(path).text, path


def test_a_generated_key_gives_way_to_the_arguments(world: World, operator, viewer):
    key = new_outbox_key()
    task = world.ready(key=key, payload=CALL)
    derived = [f"child:{task.pk}:1", f"settled:{task.pk}:3", f"failed:{task.pk}", f"child:{task.pk}:=row-7"]
    for one in derived:
        world.ready(key=one, payload=CALL)
    full, restricted = operator.get(TASKS).text, viewer.get(TASKS).text
    assert not [one for one in (key, *derived) if one in full + restricted]
    assert ">row-7<" in full and f">{task.pk}<" in restricted and f">{task.pk}<" not in full


@pytest.mark.each_engine
def test_one_statement_reads_the_start_of_the_payloads_and_the_run_times(world: World, operator):
    world.failed(payload=f'"{LONG}"'), world.unknown(), world.started(), world.ready()
    Attempt.objects.filter(finished_at__isnull=False).update(finished_at=F("started_at") + 2_500_000)

    with CaptureQueriesContext(connection) as queries:
        page = listed(operator, "?_oldest=1")

    failed, lost, running, ready = map(page.model_admin.run_time, page.result_list)
    assert (failed, lost, ready) == ("2.5 s", "–", "–") and running.endswith("s")
    assert sum(connection.ops.quote_name("payload") in query["sql"] for query in queries) == 1
    assert page.result_list[0].get_deferred_fields() >= {"payload", "result"}
    assert len(page.result_list[0].payload_start) < len(LONG)
