"""Exporting the filtered task list as CSV or JSON Lines."""

import csv
import io
import json

import pytest

from tasks_app.admin.lists import paging
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.operators import rights
from tasks_app.models import AuditEntry
from tests.support.admin.lists import EXPORT, csv_rows, download
from tests.tasks_app.admin.world import TASKS, World, text
from tests.tasks_app.factories import make_tenant, submit


@pytest.mark.smoke
def test_the_file_has_every_match_beyond_the_limits_of_a_page(world: World, operator, monkeypatch):
    monkeypatch.setattr(paging, "SCANNED_ROWS_MAX", 5)
    monkeypatch.setattr(paging, "BATCH_ROWS", 2)
    keys = [f"order-{number}" for number in range(11)]
    wanted = [submit(world.tenant, handler="charge", key=key) for key in keys]
    world.ready(handler="other", key="order-other")

    rows = csv_rows(operator, "?handler_name=charge&q=order-")
    scanned = csv_rows(operator, "?handler_name=charge")

    assert [(row["task_id"], row["idempotency_key"]) for row in rows] == list(zip(wanted, keys, strict=True))
    assert (rows[0]["handler"], rows[0]["queue"], rows[0]["state"]) == ("charge", world.queue().name, "READY")
    assert "payload" not in rows[0]
    assert len(scanned) == len(keys)


@pytest.mark.parametrize("formula", ["=1+1", "+1", "-1+1", "@SUM(A1)"])
def test_formulas_stay_text_in_csv(world: World, operator, formula: str):
    submit(world.tenant, key=formula, handler=formula, resource_key=formula)
    (row,) = csv_rows(operator)
    assert row["idempotency_key"] == row["handler"] == row["resource_key"] == f"'{formula}"
    assert json.loads(download(operator, format="jsonl"))["handler"] == formula


def test_only_csv_starts_with_a_byte_order_mark(world: World, operator):
    world.ready()
    assert download(operator, format="csv").startswith("\ufefftask_id,")
    assert download(operator, format="jsonl").startswith("{")


@pytest.mark.parametrize("separator", [",", ";", "\t"])
def test_no_cell_is_a_formula_whichever_separator_a_spreadsheet_expects(world: World, operator, separator: str):
    payload = '{"note": "a;=1+1;", "steps": [\n-1,\t-2]}'
    submit(world.tenant, key="acme;=1+1;", resource_key='acme;"@SUM(A1)', payload=payload)

    text = download(operator, format="csv", with_payloads="on")

    cells = [cell for row in csv.reader(io.StringIO(text), delimiter=separator) for cell in row]
    assert [cell for cell in cells if cell.startswith(tuple("=+-@"))] == []
    [row] = csv.DictReader(io.StringIO(text))
    assert row["idempotency_key"] == "acme;'=1+1;"
    assert json.loads(row["payload"]) == json.loads(payload)


def test_payloads_are_exported_without_losing_precision(world: World, operator):
    payload = '{\n"amount": 0.10000000000000000001, "name": "张\u2028伟"}'
    world.failed(payload=payload)
    (line,) = download(operator, format="jsonl", with_payloads="on").splitlines()
    task = json.loads(line, parse_float=str)
    assert task["payload"] == json.loads(payload, parse_float=str)
    assert task["error"]["code"] == "BROKEN" and task["result"] is None
    assert csv_rows(operator, with_payloads="on")[0]["payload"] == payload


def test_columns_keep_their_positions(world: World, operator):
    world.ready(fairness_key="k")
    first = (
        "task_id application namespace queue handler handler_version idempotency_key resource_key state priority"
        " attempts max_attempts error_code created_at available_at updated_at finished_at dismissed_at"
        " parent_task_id plan_id replayed_from replayed_as"
    )
    for options, payloads in (({}, []), ({"with_payloads": "on"}, ["payload", "result", "error"])):
        for row in (*csv_rows(operator, **options), json.loads(download(operator, format="jsonl", **options))):
            assert list(row) == [*first.split(), *payloads, "fairness_key", "superseded_by", "tags", "sequence_key"]
            assert row["fairness_key"] == "k"


def test_exports_and_payloads_need_their_permissions(world: World, viewer, client_of):
    world.failed(payload='"canary"')
    exporter = client_of("viewer", rights=("export_tasks",))
    assert EXPORT not in viewer.get(TASKS).text and EXPORT in exporter.get(TASKS).text
    assert viewer.get(EXPORT).status_code == viewer.post(EXPORT, {"format": "csv"}).status_code == 403
    assert "you do not have permission to read them" in text(exporter.get(EXPORT))
    assert exporter.post(EXPORT, {"format": "csv", "with_payloads": "on"}).status_code == 403
    assert "canary" not in download(exporter, format="jsonl")


def test_an_operator_of_one_application_exports_only_its_tasks(world: World, operator):
    own = world.ready(key="order-1")
    submit(make_tenant(), key="order-1")
    rights.restrict_to_applications(
        operator.user.pk, operator.user.username, frozenset({world.tenant.application_id}), actor=SYSTEM
    )
    for query in ("", "?q=order-1"):
        assert [row["task_id"] for row in csv_rows(operator, query)] == [own.pk]


def test_only_a_download_is_audited_and_the_entry_has_no_payload_text(world: World, operator):
    query = "?handler_name=h&payload_text=secret&code="
    assert "last 24 hours" in text(operator.get(EXPORT + query))
    assert not operator.post(EXPORT + query, {"format": "xlsx"}).streaming
    assert not operator.post(EXPORT + "?made=never", {"format": "csv"}).streaming
    download(operator, query, format="csv", with_payloads="on")

    entry = AuditEntry.objects.get(action="tasks.export")
    filters = {"handler_name": "h", "payload_text": "(hidden)"}
    assert entry.actor == operator.user.username
    assert json.loads(entry.data or "") == {"format": "csv", "with_payloads": True, "filters": filters}
