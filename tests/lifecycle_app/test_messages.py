"""The messages on the wire, locked: frame heads, field names, and what is refused."""

import contextlib
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lifecycle_app.limits import FRAME_BYTES_MAX, GID_MAX
from lifecycle_app.node_protocol import messages
from lifecycle_app.node_protocol.messages import Frame, FrameRefused, FrameType, ReportedTask
from lifecycle_app.states import AckResult, NodeStatus
from tests.support.lifecycle.frames import BUILT, LEGACY, OPERATION_ID, V2, opened, parsed, report


class TestTaskProtocolV2Codec:
    """Types 10 to 13 have fixed frame headers and field names, and the old message has none of the new fields."""

    def test_type_10_hello(self):
        assert opened(BUILT["site_hello"]) == (10, {"protocolVersion": 2, "features": ["reliable-task-v2"]})

    def test_type_11_command(self):
        members = {"operationId": OPERATION_ID, "action": "DELETE", "gid": GID_MAX, "name": "图库 1"}
        assert opened(BUILT["command"]) == (11, members)

    def test_type_12_report(self):
        read = messages.parse(
            report(
                revision=7,
                galleryTasks=[{"gid": 5, "status": 1, "progress": 40}, {"gid": 6, "deleted": True}],
                operationIds={"5": OPERATION_ID},
            )
        )
        assert (read.report_id, read.revision) == ("r1", 7)
        assert read.tasks == (
            ReportedTask(5, NodeStatus.DOWNLOADING, 40, operation_id=OPERATION_ID),
            ReportedTask(6, deleted=True),
        )

    def test_type_13_ack(self):
        for result in AckResult:
            frame = messages.build_ack(report_id="r1", result=result)
            assert opened(frame) == (13, {"reportId": "r1", "result": result.value})

    def test_old_messages_gained_no_field(self):
        assert opened(BUILT["site_identity"]) == (0, {"name": "site", "token": ""})
        assert opened(BUILT["legacy_download"]) == (1, {"gid": 5, "name": "n"})
        assert opened(BUILT["legacy_delete"]) == (2, {"gid": 5})


def test_identity_is_read_and_its_token_is_hidden():
    identity = parsed(FrameType.IDENTITY, b'{"name": "node-1", "token": "secret"}')
    assert (identity.name, identity.token) == ("node-1", "secret")
    assert "secret" not in repr(identity)


@pytest.mark.parametrize("body", [b'{"name": "n"}', b'{"name": "n", "token": null}', b'{"name": "n", "token": ""}'])
def test_a_missing_token_is_an_empty_one(body):
    assert parsed(FrameType.IDENTITY, body).token == ""


@pytest.mark.parametrize(
    "body",
    [
        b"{}",
        b'{"token": "t"}',
        b'{"name": "", "token": "t"}',
        b'{"name": " n", "token": "t"}',
        b'{"name": "a\\u0000b", "token": "t"}',
        b'{"name": 1, "token": "t"}',
        b'{"name": "n", "token": 1}',
        b'{"name": "' + b"n" * 129 + b'", "token": "t"}',
        b'{"name": "n", "token": "' + b"t" * 513 + b'"}',
    ],
)
def test_an_identity_that_is_none_is_refused(body):
    with pytest.raises(FrameRefused):
        parsed(FrameType.IDENTITY, body)


@pytest.mark.parametrize(
    ("body", "speaks_v2"),
    [
        ({"protocolVersion": 2, "features": ["reliable-task-v2"]}, True),
        ({"protocolVersion": 3, "features": ["x", "reliable-task-v2"]}, True),
        ({"protocolVersion": 2, "features": []}, False),
        ({"protocolVersion": 1, "features": ["reliable-task-v2"]}, False),
    ],
)
def test_a_hello_speaks_version_2_or_not(body, speaks_v2):
    assert parsed(FrameType.PROTOCOL_HELLO, body) is (V2 if speaks_v2 else LEGACY)


@pytest.mark.parametrize(
    "body", [{}, {"protocolVersion": "2", "features": []}, {"protocolVersion": 2, "features": [1]}, {"features": []}]
)
def test_a_broken_hello_is_refused(body):
    with pytest.raises(FrameRefused):
        parsed(FrameType.PROTOCOL_HELLO, body)


@pytest.mark.parametrize("title", [rb'"\ud83d"', b"NaN", b'{"a":1,"a":2}', b"[" * 5000 + b"]" * 5000], ids=len)
def test_the_text_of_one_entry_does_not_spoil_a_report(title):
    entries = rb'[{"gid": 1, "title": %s}, {"gid": 2, "error": "hi \ud83d"}, {"gid": 3, "status": 4}]' % title
    report = parsed(FrameType.TASK_REPORT, b'{"reportId": "r", "revision": 1, "galleryTasks": %s}' % entries)
    assert [(task.gid, task.error) for task in report.tasks] == [(1, None), (2, "hi \ufffd"), (3, None)]


BROKEN_JSON = {
    "empty": b"",
    "scalar": b"7",
    "string": b'"{}"',
    "null": b"null",
    "array": b"[]",
    "cut": b'{"reportId": "r1"',
    "trailing bytes": b'{"reportId": "r", "revision": 1, "galleryTasks": []} x',
    "two documents": b"{}{}",
    "invalid UTF-8": b'{"reportId": "\xff"}',
    "overlong UTF-8": b'{"reportId": "\xc0\xaf"}',
    "byte order mark": b"\xef\xbb\xbf{}",
    "lone surrogate": b'{"reportId": "\\ud800", "revision": 1, "galleryTasks": []}',
    "duplicate key": b'{"reportId": "r", "reportId": "r", "revision": 1, "galleryTasks": []}',
    "duplicate key deep": b'{"reportId": "r", "revision": 1, "galleryTasks": [{"gid": 1, "gid": 2}]}',
    "NaN": b'{"reportId": "r", "revision": NaN, "galleryTasks": []}',
    "deep": b'{"galleryTasks": ' + b"[" * 60_000 + b"]" * 60_000 + b"}",
    "single quotes": b"{'reportId': 1}",
}


@pytest.mark.parametrize("body", BROKEN_JSON.values(), ids=BROKEN_JSON.keys())
def test_broken_json_is_refused_and_never_quoted(body):
    with pytest.raises(FrameRefused) as refused:
        parsed(FrameType.TASK_REPORT, body)
    assert str(refused.value).startswith("frame type 12: ")
    assert len(str(refused.value)) < 120


@pytest.mark.parametrize(
    "members",
    [
        {"reportId": ...},
        {"reportId": ""},
        {"reportId": "r" * 129},
        {"reportId": "a\x00b"},
        {"reportId": "a\nb"},
        {"reportId": 1},
        {"reportId": None},
        {"revision": ...},
        {"revision": 0},
        {"revision": -1},
        {"revision": 2**63},
        {"revision": 1.0},
        {"revision": "1"},
        {"revision": True},
        {"galleryTasks": ...},
        {"galleryTasks": {}},
        {"galleryTasks": None},
        {"galleryTasks": [1]},
        {"galleryTasks": [{}]},
        {"galleryTasks": [{"gid": 0}]},
        {"galleryTasks": [{"gid": -5}]},
        {"galleryTasks": [{"gid": 2**63}]},
        {"galleryTasks": [{"gid": "5"}]},
        {"galleryTasks": [{"gid": 5, "status": 0}]},
        {"galleryTasks": [{"gid": 5, "status": 5}]},
        {"galleryTasks": [{"gid": 5, "progress": -1}]},
        {"galleryTasks": [{"gid": 5, "progress": 101}]},
        {"galleryTasks": [{"gid": 5, "progress": 1.5}]},
        {"galleryTasks": [{"gid": 5, "deleted": 1}]},
        {"galleryTasks": [{"gid": 5, "error": {}}]},
        {"galleryTasks": [{"gid": 1}] * 50_001},
        {"operationIds": []},
        {"operationIds": {"x": OPERATION_ID}},
        {"operationIds": {"05": OPERATION_ID}},
        {"operationIds": {"5": 5}},
        {"operationIds": {"5": "a" * 129}},
        {"operationIds": {str(2**63): OPERATION_ID}},
    ],
    ids=lambda members: json.dumps({k: ("missing" if v is ... else v) for k, v in members.items()})[:60],
)
def test_a_report_that_is_not_one_is_refused(members):
    with pytest.raises(FrameRefused):
        messages.parse(report(**members))


@pytest.mark.parametrize("member", ["operationIDs", "operation_ids", "ReportId", "gallerytasks"])
def test_a_known_name_in_another_spelling_is_refused(member):
    """Passed over, it would acknowledge a report whose operation ids were not read."""
    with pytest.raises(FrameRefused, match="different spelling"):
        messages.parse(report(**{member: {}}))


def test_members_of_the_nodes_own_are_passed_over():
    read = messages.parse(report(galleryTasks=[{"gid": 5, "status": 2, "pages": 40}], nodeVersion="1.4"))
    assert read.tasks == (ReportedTask(5, NodeStatus.WAITING_COMPRESSION),)


def test_optional_members_may_be_written_as_null():
    entry = {"gid": 5, "status": None, "progress": None, "deleted": None, "error": None}
    assert messages.parse(report(galleryTasks=[entry], operationIds=None)).tasks == (ReportedTask(5),)


def test_an_error_is_kept_as_far_as_its_limit():
    read = messages.parse(report(galleryTasks=[{"gid": 5, "error": "x" * 5000}]))
    assert read.tasks[0].error == "x" * 1000


def test_a_legacy_status_has_no_report_id_and_no_revision():
    frame = Frame(FrameType.GALLERY_STATUS, b'{"galleryTasks": [{"gid": 5, "status": 4}]}')
    read = messages.parse(frame)
    assert (read.report_id, read.revision) == (None, None)
    assert read.tasks == (ReportedTask(5, NodeStatus.COMPLETE),)


def test_as_many_statuses_as_fit_into_a_frame_are_read():
    """An old node tells of all that it has at once. Refused, it would come again with the same for ever."""
    entries = (FRAME_BYTES_MAX - 20) // len('{"gid":1,"status":4},')
    body = '{"galleryTasks":[' + ",".join(['{"gid":1,"status":4}'] * entries) + "]}"
    assert len(body) <= FRAME_BYTES_MAX < len(body) + 30
    assert len(parsed(FrameType.GALLERY_STATUS, body.encode()).tasks) == entries


@given(st.binary(max_size=60))
def test_any_bytes_are_a_message_or_refused(body):
    with contextlib.suppress(FrameRefused):
        parsed(FrameType.TASK_REPORT, body)
