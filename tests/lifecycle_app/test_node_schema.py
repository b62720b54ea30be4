"""The published document of the node protocol describes the codec."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from jsonschema import Draft202012Validator

from lifecycle_app.node_protocol.messages import FrameRefused, FrameType
from lifecycle_app.node_protocol.schema import CHANNEL_ADDRESS, FROM_NODE, FROM_SITE, node_asyncapi
from lifecycle_app.node_protocol.session import ALLOWED, RESERVED_TYPES, CloseReason
from tests.support.json_documents import resolve
from tests.support.lifecycle.frames import BUILT, OPERATION_ID, opened, parsed, report

DOCUMENT = node_asyncapi()

READ = {name: frame_type for name, (frame_type, _) in FROM_NODE.items()}


def fits(name: str, body: Any) -> bool:
    schema = {"$ref": f"#/components/schemas/{name}", "components": DOCUMENT["components"]}
    return bool(Draft202012Validator(schema).is_valid(body))


def is_read(name: str, body: Any) -> bool:
    try:
        parsed(READ[name], body)
    except FrameRefused:
        return False
    return True


@pytest.mark.parametrize("name", DOCUMENT["components"]["schemas"])
def test_every_schema_is_a_valid_one(name):
    Draft202012Validator.check_schema(DOCUMENT["components"]["schemas"][name])


def test_both_directions_of_the_one_address_and_every_frame_type_are_there():
    assert {channel["address"] for channel in DOCUMENT["channels"].values()} == {CHANNEL_ADDRESS}
    assert set(DOCUMENT["channels"]["node"]["messages"]) == {"node_identity", "node_hello", "report", "legacy_status"}
    assert set(DOCUMENT["channels"]["site"]["messages"]) == set(BUILT)
    accepted = {frame_type for allowed in ALLOWED.values() for frame_type in allowed} - RESERVED_TYPES
    assert set(READ.values()) == accepted
    assert {frame_type for frame_type, _ in (FROM_NODE | FROM_SITE).values()} == set(FrameType) - RESERVED_TYPES


def test_every_close_code_is_named():
    description = DOCUMENT["info"]["description"]
    assert all(f"{reason.value} {reason.name.lower()}" in description for reason in CloseReason)


def test_a_report_is_answered_by_its_acknowledgement_under_the_same_id():
    assert DOCUMENT["operations"]["receive_report"]["reply"]["messages"] == [
        {"$ref": "#/channels/site/messages/report_ack"}
    ]
    for name in ("report", "report_ack"):
        location = resolve(DOCUMENT, DOCUMENT["components"]["messages"][name]["correlationId"]["$ref"])["location"]
        assert location == "$message.payload#/reportId"


@pytest.mark.parametrize("name", BUILT)
def test_what_the_site_sends_fits_and_will_never_have_another_member(name):
    code, body = opened(BUILT[name])
    assert DOCUMENT["components"]["messages"][name]["headers"]["properties"]["type"] == {"const": code}
    assert fits(name, body)
    assert not fits(name, body | {"more": 1})


ENTRY = {"gid": 5}
CASES: list[tuple[str, Any]] = [
    *(("node_identity", body) for body in (
        {"name": "n"}, {"name": "n", "token": None}, {"name": "n", "token": "t" * 512},
        {"name": "n", "token": "t" * 513},
        {"name": "n" * 128, "more": 1}, {"name": "n" * 129}, {"name": ""}, {"name": 1}, {}, [],
    )),
    *(("node_hello", body) for body in (
        {"protocolVersion": 2, "features": ["reliable-task-v2"]}, {"protocolVersion": 0, "features": []},
        {"protocolVersion": 2, "features": ["x"] * 64}, {"protocolVersion": 2, "features": ["x"] * 65},
        {"protocolVersion": -1, "features": []}, {"protocolVersion": "2", "features": []}, {"protocolVersion": 2},
        {"features": []}, {"protocolVersion": 2, "features": [1]},
    )),
    *(("report", json.loads(report(**members).body)) for members in (
        {}, {"galleryTasks": [ENTRY, ENTRY]}, {"operationIds": None}, {"operationIds": ...}, {"node": "1.4"},
        {"operationIds": {"5": "x" * 128}}, {"operationIds": {"5": "x" * 129}}, {"operationIds": {"05": "x"}},
        {"operationIds": {"5": 5}}, {"operationIds": []}, {"reportId": ""}, {"reportId": "r" * 128},
        {"reportId": "r" * 129}, {"reportId": "a\nb"}, {"reportId": "图"}, {"reportId": None}, {"revision": 0},
        {"revision": 2**63 - 1}, {"revision": 2**63}, {"revision": "1"}, {"revision": True}, {"galleryTasks": None},
        {"galleryTasks": {}}, {"galleryTasks": [1]}, {"galleryTasks": [{}]}, {"galleryTasks": ...},
        *({"galleryTasks": [{**ENTRY, **entry}]} for entry in (
            {"gid": 0}, {"gid": 2**63}, {"gid": "5"}, {"status": 1}, {"status": 4}, {"status": 0}, {"status": 5},
            {"status": None}, {"progress": 0}, {"progress": 100}, {"progress": -1}, {"progress": 101},
            {"progress": None}, {"deleted": True}, {"deleted": False}, {"deleted": None}, {"deleted": 1},
            {"error": "no"}, {"error": None}, {"error": 1}, {"pages": 4},
        )),
    )),
    *(("legacy_status", body) for body in (
        {"galleryTasks": []}, {"galleryTasks": [{"gid": 5, "status": 1}]}, {"galleryTasks": [{"gid": 5}]},
        {"galleryTasks": [{"gid": 5, "status": None}]}, {"galleryTasks": [{"gid": 5, "status": 9}]}, {},
    )),
]  # fmt: skip


@pytest.mark.parametrize(("name", "body"), CASES, ids=lambda value: json.dumps(value)[:60])
def test_what_a_node_may_send_is_what_the_codec_reads(name, body):
    assert fits(name, body) == is_read(name, body)


scalars = st.sampled_from([None, True, False, 0, 1, -1, 2**63, 1.5, "", "r", "\u0000", OPERATION_ID])
names = st.sampled_from(["reportId", "revision", "galleryTasks", "operationIds", "gid", "status", "5", "x"])
entries = st.dictionaries(names, scalars, max_size=4)
any_document = st.dictionaries(names, scalars | entries | st.lists(scalars | entries, max_size=3), max_size=6)


@given(any_document)
def test_whatever_a_node_sends_fits_exactly_when_it_is_read(document):
    for name in READ:
        assert fits(name, document) == is_read(name, document), name
