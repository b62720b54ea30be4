"""Faulty JSON takes about as much work as sound JSON, because other tenants wait for the same CPU."""

import sys
from collections.abc import Callable
from contextlib import suppress

import pytest

from lifecycle_app.node_protocol import messages as storage_messages
from tasks_app.errors import InvalidArgument
from tasks_app.rules.submission_request import SubmitRequest
from tasks_app.wire.strict_json import parse_document, read_message
from tests.workers_app.protocol.frames import ATTEMPT_ID
from workers_app.protocol.client_messages import parse_client_message
from workers_app.protocol.closing import ProtocolError

COUNT = 4000
OVERHEAD = 2500  # the calls that do not depend on the size
DAMAGES = ["NaN", '{"a":1,"a":2}', r'"\ud800"', "[" * 70 + "]" * 70]


def calls_in(parse: Callable[[str], object], text: str) -> int:
    """Count the calls that Python code makes. Those inside a builtin are far cheaper."""
    refusals = suppress(InvalidArgument, ProtocolError, storage_messages.FrameRefused)
    with refusals:
        parse(text)  # This fills the caches.
    events = []
    sys.setprofile(lambda frame, event, argument: events.append(event))
    try:
        with refusals:
            parse(text)
    finally:
        sys.setprofile(None)
    return events.count("call") + events.count("c_call")


def finish(members: str) -> str:
    return f'{{"type":"finish","seq":1,"items":[{{"attempt_id":"{ATTEMPT_ID}","fencing_token":"1",{members}}}]}}'


def parse_result(value: str) -> object:
    return parse_client_message(finish(f'"outcome":"SUCCEEDED","result":{value}'))


def parse_storage_report(value: str) -> object:
    body = f'{{"galleryTasks":[{{"gid":1,"status":1,"own":{value}}}]}}'
    return storage_messages.parse(storage_messages.Frame(storage_messages.FrameType.GALLERY_STATUS, body.encode()))


@pytest.mark.parametrize("parse", [parse_result, parse_document, parse_storage_report])
@pytest.mark.parametrize("element", ["1", '""', "[]", '{"a":1}'])
@pytest.mark.parametrize("damage", DAMAGES, ids=["NaN", "duplicate", "surrogate", "depth"])
def test_a_fault_at_the_end_of_a_large_value(parse: Callable[[str], object], element: str, damage: str) -> None:
    sound, damaged = (f"[[[{f'{element},' * COUNT}{last}]]]" for last in ("1", damage))

    assert calls_in(parse, damaged) <= 2 * calls_in(parse, sound) + OVERHEAD


@pytest.mark.parametrize(
    "members",
    [
        '"outcome":"SUCCEEDED"' + "".join(f',"k{index}":1' for index in range(COUNT)),
        '"outcome":"SUCCEEDED"' + ',"k":1' * COUNT,
        '"outcome":"WAITING","wait":{"signals":[' + '"a",' * COUNT + "1]}",
    ],
    ids=["unknown members", "repeated members", "signals"],
)
def test_an_item_with_very_many_parts(members: str) -> None:
    assert calls_in(parse_client_message, finish(members)) <= OVERHEAD


def test_a_request_with_very_many_tags() -> None:
    def read(text: str) -> object:
        return read_message(parse_document(text), SubmitRequest)

    tags = '"a",' * COUNT
    required = f'"queue_id":"{ATTEMPT_ID}","handler":"h","handler_version":"v1","payload_version":"v1","payload":1'
    body = f'{{{required},"tags":[{tags}1]}}'
    with pytest.raises(InvalidArgument, match="tags: has too many elements"):
        read(body)

    assert calls_in(read, body) <= OVERHEAD


@pytest.mark.parametrize("damage", DAMAGES[:3])
def test_a_late_fault_still_has_its_exact_path(damage: str) -> None:
    elements = r'{"a,":"[\"é"},' * 6000

    with pytest.raises(InvalidArgument) as raised:
        parse_document(f'{{"first":[1,2],"items":[{elements}{{"id":[],"value":{damage}}}]}}')

    assert raised.value.details[0]["field"] == "items[6000].value"
