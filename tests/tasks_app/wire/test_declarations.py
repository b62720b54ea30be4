"""Declared messages: the structure, the values and the schema that follow from one declaration."""

import json
from typing import Annotated

import pytest
from jsonschema import Draft202012Validator
from msgspec import UNSET, Raw, UnsetType

from tasks_app.contract.declarations import Fault, Id, Message, Name, Omittable, between, choice, count, doc, size
from tasks_app.contract.decoding import text_of
from tasks_app.errors import PayloadTooLarge
from tasks_app.wire.json_schema import declared
from tasks_app.wire.strict_json import parse_document, read_message
from tests.support.domain.failures import details_of

ID = "1" * 32


class Line(Message):
    name: Name
    amount: Annotated[int, between(1, 9), doc("How many.")] = 1


class Order(Message):
    order_id: Id
    lines: Annotated[tuple[Line, ...], count(0, 2)] = ()
    kind: Omittable[Annotated[str, choice(["A", "B"])]] = None
    limit: Annotated[int, between(0, 5)] | None | UnsetType = UNSET
    urgent: bool = False
    note: Omittable[Annotated[Raw, size(30)]] = None

    def conflicts(self):
        if self.urgent and self.kind is None:
            yield Fault("kind", "is required with urgent")


def read(members: str) -> Order:
    return read_message(parse_document(f'{{"order_id": "{ID}", {members}}}'), Order)


@pytest.mark.parametrize("note", ["[1.10, 1e400]", '"\\u0000"', "null"])  # With U+0000, msgspec is not trusted.
def test_members_are_read_and_raw_ones_keep_their_text(note: str):
    order = read(f'"lines": [{{"name": "é"}}], "limit": null, "urgent": true, "kind": "A", "note": {note} ')
    assert (order.lines, order.limit, order.urgent, order.kind) == ((Line("é", 1),), None, True, "A")
    assert text_of(order.note) == note


def test_omitted_members_differ_from_null():
    order = read('"urgent": false')
    assert (order.kind, order.limit, order.note) == (None, UNSET, None)


@pytest.mark.parametrize(
    ("members", "faults"),
    [
        ('"kind": null', {"kind": "must not be null"}),
        ('"kind": "A\\u0000"', {"kind": "must not contain U+0000"}),
        ('"urgent": 1', {"urgent": "must be true or false"}),
        ('"limit": "1"', {"limit": "must be an integer"}),
        ('"limit": 1.0', {"limit": "must be an integer, written without a decimal point or exponent"}),
        ('"limit": ' + "9" * 5000, {"limit": "must be 0 to 5"}),
        ('"limit": -' + "9" * 31, {"limit": "must be 0 to 5"}),
        ('"limit": 1e0', {"limit": "must be an integer, written without a decimal point or exponent"}),
        ('"limit": true', {"limit": "must be an integer"}),
        ('"kind": 1', {"kind": "must be a string"}),
        ('"lines": {}', {"lines": "must be an array"}),
        ('"lines": [1, 2, 3]', {"lines": "must have 0 to 2 elements"}),
        ('"lines": [1]', {"lines[0]": "must be an object"}),
        (
            '"lines": [{"Name": "a", "a b": 1}]',
            {
                "lines[0].Name": "is not a known field; did you mean name?",
                'lines[0]["a b"]': "is not a known field",
                "lines[0].name": "is required",
            },
        ),
        (
            '"lines": [{"name": "a"}, {"name": "", "amount": 0}], "kind": "C"',
            {"lines[1].name": "must not be empty", "lines[1].amount": "must be 1 to 9", "kind": "must be one of A, B"},
        ),
        ('"urgent": true', {"kind": "is required with urgent"}),
    ],
    ids=lambda value: str(value)[:30],
)
def test_an_error_names_each_field_and_its_rule(members: str, faults: dict[str, str]):
    assert {detail["field"]: detail["reason"] for detail in details_of(read, members)} == faults


@pytest.mark.parametrize("order_id", ["", "1", ID + "0", ID + "\n", f" {ID}", "A" * 32, "１" * 32])
def test_an_id_has_exactly_its_form(order_id: str):
    (detail,) = details_of(read_message, parse_document(json.dumps({"order_id": order_id})), Order)
    assert detail == {"field": "order_id", "reason": "must be an id: 32 lower-case hex digits"}


def test_a_flood_of_unknown_members_is_refused_without_naming_them_all():
    assert len(details_of(read, ",".join(f'"k{n}":1' for n in range(20_000)))) == 20


def test_a_value_that_is_too_large_has_its_own_code():
    with pytest.raises(PayloadTooLarge) as caught:
        read(f'"kind": "C", "note": "{"é" * 15}"')
    assert caught.value.details == [{"field": "note", "reason": "must be at most 30 bytes as sent", "limit": 30}]


def test_the_schema_has_the_declared_rules():
    schemas = declared(Order, ref_template="#/$defs/{name}")
    amount = {"type": "integer", "minimum": 1, "maximum": 9, "description": "How many.", "default": 1}
    assert schemas["Line"]["properties"]["amount"] == amount
    assert schemas["Order"]["properties"]["kind"] == {"type": "string", "enum": ["A", "B"]}
    validator = Draft202012Validator({"$ref": "#/$defs/Order", "$defs": schemas})
    assert validator.is_valid({"order_id": ID, "limit": None, "note": [1], "lines": [{"name": "a"}]})
    for members in ({"kind": None}, {"limit": 6}, {"other": 1}, {"lines": [{}]}, {"order_id": "1"}):
        assert not validator.is_valid({"order_id": ID, **members}), members
