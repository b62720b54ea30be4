"""The session of a storage node, fed as the sockets would feed it."""

import json
import struct

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from lifecycle_app.node_protocol.messages import Command, FrameType, Identity, TaskReport
from lifecycle_app.node_protocol.session import Closed, CloseReason, NodeSession, SessionState
from lifecycle_app.states import AckResult, CommandAction, StorageProtocol
from tests.lifecycle_app.peers import HELLO
from tests.support.lifecycle.frames import cut
from tools.lifecycle_fakes.storage_node import frame

T0 = 1000.0
OPERATION_ID = "0" * 31 + "a"
REPORT = {"reportId": "r1", "revision": 1, "galleryTasks": [{"gid": 5, "status": 1}]}
STATUS = {"galleryTasks": [{"gid": 5, "status": 1}]}


IDENTITY = frame(0, {"name": "node-1", "token": "t"})


def sent(data: bytes) -> list[tuple[int, dict]]:
    found = []
    while data:
        code, length = struct.unpack(">BI", data[:5])
        found.append((code, json.loads(data[5 : 5 + length])))
        data = data[5 + length :]
    return found


def opened(**options) -> NodeSession:
    return NodeSession(site_name="orbit-1", now=T0, **options)


def identified(**options) -> NodeSession:
    session = opened(**options)
    session.take_output()
    session.receive(IDENTITY)
    return session


def negotiating(**options) -> NodeSession:
    session = identified(**options)
    session.accept(now=T0 + 1)
    return session


def v2(**options) -> NodeSession:
    session = negotiating(**options)
    session.receive(frame(10, HELLO))
    return session


def legacy(**options) -> NodeSession:
    session = negotiating(**options)
    session.tick(now=T0 + 6)
    return session


def assert_closed(events, reason: CloseReason) -> Closed:
    (closed,) = [event for event in events if isinstance(event, Closed)]
    assert events[-1] is closed
    assert closed.reason is reason
    return closed


class TestOpening:
    def test_the_site_speaks_first_with_identity_then_hello(self):
        assert sent(opened().take_output()) == [(0, {"name": "orbit-1", "token": ""}), (10, HELLO)]

    def test_an_identity_asks_who_this_is(self):
        session = opened()
        (event,) = session.receive(IDENTITY)
        assert isinstance(event, Identity)
        assert (event.name, event.token) == ("node-1", "t")
        assert session.state is SessionState.IDENTIFYING

    def test_a_stranger_may_announce_no_more_than_an_identity_needs(self):
        assert_closed(opened().receive(struct.pack(">BI", 0, 4097)), CloseReason.OVERSIZE)

    def test_no_identity_within_five_seconds_closes(self):
        session = opened()
        assert session.deadline == T0 + 5
        assert session.tick(now=T0 + 4.9) == []
        assert_closed(session.tick(now=T0 + 5), CloseReason.TIMEOUT)

    def test_half_an_identity_does_not_stop_the_clock(self):
        session = opened()
        session.receive(IDENTITY[:-1])
        assert_closed(session.tick(now=T0 + 5), CloseReason.TIMEOUT)

    def test_frames_that_came_with_the_identity_are_read_after_it_was_accepted(self):
        session = opened()
        glued = IDENTITY + frame(10, HELLO) + frame(12, REPORT)
        assert [type(event) for event in session.receive(glued)] == [Identity]
        assert [type(event) for event in session.accept(now=T0)] == [StorageProtocol, TaskReport]

    def test_frames_that_came_with_a_refused_identity_are_never_read(self):
        session = opened()
        session.receive(IDENTITY + frame(10, HELLO) + frame(12, REPORT))
        assert_closed(session.close(CloseReason.FORBIDDEN, "no"), CloseReason.FORBIDDEN)
        assert session.accept(now=T0) == []

    def test_what_is_held_while_asking_is_bounded(self):
        session = identified()
        piece = frame(10, b" " * 1_000_000)
        assert session.receive(piece) == []
        assert session.receive(piece) == []
        assert_closed(session.receive(piece), CloseReason.PROTOCOL)

    def test_the_identity_deadline_does_not_run_while_asking(self):
        assert identified().tick(now=T0 + 60) == []


class TestNegotiation:
    def test_a_hello_makes_it_version_2(self):
        session = negotiating()
        assert session.receive(frame(10, HELLO)) == [StorageProtocol.V2]
        assert session.protocol is StorageProtocol.V2
        assert session.tick(now=T0 + 100) == []

    def test_no_hello_within_five_seconds_makes_it_legacy(self):
        session = negotiating()
        assert session.deadline == T0 + 6
        assert session.tick(now=T0 + 5.9) == []
        assert session.tick(now=T0 + 6) == [StorageProtocol.LEGACY]

    def test_a_late_hello_leaves_the_connection_open_with_the_legacy_protocol(self):
        session = legacy()
        events = session.receive(frame(10, HELLO) + frame(3, STATUS))
        assert [type(event) for event in events] == [FrameType, TaskReport]
        assert session.protocol is StorageProtocol.LEGACY

    def test_a_hello_without_the_feature_makes_it_legacy(self):
        session = negotiating()
        assert session.receive(frame(10, {"protocolVersion": 2, "features": []})) == [StorageProtocol.LEGACY]

    def test_an_old_node_may_report_before_the_five_seconds_are_over(self):
        session = negotiating()
        (event,) = session.receive(frame(3, STATUS))
        assert isinstance(event, TaskReport)
        assert session.state is SessionState.NEGOTIATING

    def test_no_command_is_sent_before_it_is_known_which_kind(self):
        with pytest.raises(ValueError, match="NEGOTIATING"):
            negotiating().command(Command(CommandAction.DOWNLOAD, 5, "n", OPERATION_ID))


class TestVersion2:
    def test_reports_arrive_and_are_acknowledged(self):
        session = v2()
        (event,) = session.receive(frame(12, REPORT))
        assert isinstance(event, TaskReport) and event.report_id == "r1"
        assert session.take_output() == b""  # not by itself: the caller commits first
        session.acknowledge(report_id="r1", result=AckResult.APPLIED)
        assert sent(session.take_output()) == [(13, {"reportId": "r1", "result": "APPLIED"})]

    def test_commands_carry_the_operation_id(self):
        session = v2()
        for action in CommandAction:
            session.command(Command(action, 5, "n", OPERATION_ID))
        assert sent(session.take_output()) == [
            (11, {"operationId": OPERATION_ID, "action": action.value, "gid": 5, "name": "n"})
            for action in CommandAction
        ]


class TestLegacy:
    def test_commands_are_the_old_messages_without_operation_id(self):
        session = legacy()
        session.command(Command(CommandAction.DOWNLOAD, 5, "n", OPERATION_ID))
        session.command(Command(CommandAction.DELETE, 5, "n", OPERATION_ID))
        assert sent(session.take_output()) == [(1, {"gid": 5, "name": "n"}), (2, {"gid": 5})]

    def test_statuses_arrive_and_nothing_is_acknowledged(self):
        session = legacy()
        (event,) = session.receive(frame(3, STATUS))
        assert isinstance(event, TaskReport) and event.report_id is None
        session.acknowledge(report_id="r1", result=AckResult.APPLIED)
        assert session.take_output() == b""


@pytest.mark.parametrize(
    ("make", "codes"),
    [
        (opened, range(1, 14)),
        (negotiating, [0, 1, 2, 11, 12, 13]),
        (v2, [0, 1, 2, 3, 10, 11, 13]),
        (legacy, [0, 1, 2, 11, 12, 13]),
    ],
)
def test_a_type_that_may_not_come_in_this_state_closes(make, codes):
    for code in codes:
        closed = assert_closed(make().receive(frame(code, REPORT)), CloseReason.PROTOCOL)
        assert closed.detail == f"frame type {code} is not accepted at this point"


@pytest.mark.parametrize("make", [negotiating, v2, legacy])
@pytest.mark.parametrize("code", range(4, 10))
def test_reserved_legacy_messages_are_passed_over_unread(make, code):
    session = make()
    assert session.receive(frame(code, b"not even JSON")) == [FrameType(code)]
    assert session.state is not SessionState.CLOSED


MALICIOUS = {
    "unknown type": (struct.pack(">BI", 14, 2) + b"{}", CloseReason.PROTOCOL),
    "highest type": (struct.pack(">BI", 255, 2) + b"{}", CloseReason.PROTOCOL),
    "length 0": (struct.pack(">BI", 12, 0), CloseReason.PROTOCOL),
    "length 1": (struct.pack(">BI", 12, 1) + b"{", CloseReason.PROTOCOL),
    "length limit + 1": (struct.pack(">BI", 12, 1024 * 1024 + 1), CloseReason.OVERSIZE),
    "length 2^31": (struct.pack(">BI", 12, 2**31), CloseReason.OVERSIZE),
    "length 2^32 - 1": (struct.pack(">BI", 12, 2**32 - 1), CloseReason.OVERSIZE),
    "shorter than the bytes sent": (struct.pack(">BI", 12, 3) + json.dumps(REPORT).encode(), CloseReason.PROTOCOL),
    "scalar": (frame(12, b"1"), CloseReason.PROTOCOL),
    "array": (frame(12, b"[]"), CloseReason.PROTOCOL),
    "invalid UTF-8": (frame(12, b'{"reportId": "\xff"}'), CloseReason.PROTOCOL),
    "duplicate key": (frame(12, b'{"revision": 1, "revision": 1}'), CloseReason.PROTOCOL),
    "deep": (frame(12, b"[" * 500_000), CloseReason.PROTOCOL),
    "limit, all blanks": (frame(12, b" " * (1024 * 1024)), CloseReason.PROTOCOL),
}


@pytest.mark.parametrize(("data", "reason"), MALICIOUS.values(), ids=MALICIOUS.keys())
@pytest.mark.parametrize("split", [False, True])
def test_a_malicious_frame_closes_once_with_its_code_and_quotes_nothing(data, reason, split):
    session = v2()
    pieces = [data[at : at + 1] for at in range(min(len(data), 64))] + [data[64:]] if split else [data]
    events = [event for piece in pieces for event in session.receive(piece)]
    closed = assert_closed(events, reason)
    assert len(events) == 1
    assert len(closed.detail) < 120
    assert "r1" not in closed.detail
    assert session.receive(frame(12, REPORT)) == []
    assert session.tick(now=T0 + 1000) == []
    assert session._decoder.buffered == 0


def test_a_report_before_the_fault_still_counts():
    events = v2().receive(frame(12, REPORT) + struct.pack(">BI", 99, 0))
    assert [type(event) for event in events] == [TaskReport, Closed]


def test_a_websocket_message_may_hold_several_frames():
    events = v2(whole_messages=True).receive(frame(12, REPORT) * 3)
    assert [type(event) for event in events] == [TaskReport] * 3


@pytest.mark.parametrize("length", [1, 4, 5, 6, -1])
@pytest.mark.parametrize("before", [b"", frame(12, REPORT)], ids=["alone", "behind a whole one"])
def test_a_websocket_message_that_ends_inside_a_frame_is_refused_as_a_whole(before, length):
    message = before + frame(12, REPORT)[:length]
    (closed,) = v2(whole_messages=True).receive(message)
    assert closed.reason is CloseReason.PROTOCOL


good_frames = st.sampled_from([IDENTITY, frame(10, HELLO), frame(12, REPORT), frame(3, STATUS), frame(7, b"?")])
conversation = st.tuples(st.lists(good_frames, max_size=5), st.lists(good_frames | st.binary(max_size=12), max_size=2))


def played(pieces: list[bytes]) -> list[object]:
    session = opened()
    events: list[object] = []
    for piece in pieces:
        batch = session.receive(piece)
        while batch:
            events += batch
            batch = session.accept(now=T0) if isinstance(batch[-1], Identity) else []
    return events


@given(conversation, st.lists(st.integers(0, 400), max_size=10))
def test_what_is_understood_does_not_depend_on_how_the_bytes_were_cut(parts, places):
    data = b"".join(parts[0] + parts[1])
    whole = played([data])
    assert played(cut(data, places)) == whole
    assert sum(isinstance(event, Closed) for event in whole) <= 1


any_frames = st.sampled_from([frame(c, b) for c in (0, 3, 5, 10, 12, 14) for b in (HELLO, REPORT, STATUS, b"x")])


class SessionModel(RuleBasedStateMachine):
    """Anything at any time: a session closes at most once, and never sends what was not negotiated."""

    @initialize(whole=st.booleans())
    def open(self, whole):
        self.now = T0
        self.session = NodeSession(site_name="s", now=self.now, whole_messages=whole)
        self.output = b""
        self.closed = 0

    def saw(self, events):
        self.closed += sum(isinstance(event, Closed) for event in events)

    @rule(data=any_frames | st.binary(max_size=8))
    def feed(self, data):
        self.saw(self.session.receive(data))

    @rule(data=st.sampled_from([IDENTITY, frame(10, HELLO), frame(12, REPORT)]))
    def feed_good(self, data):
        self.saw(self.session.receive(data))

    @rule()
    def accept(self):
        self.saw(self.session.accept(now=self.now))

    @rule()
    def refuse(self):
        self.saw(self.session.close(CloseReason.UNAUTHENTICATED, "no"))

    @rule(seconds=st.sampled_from([0.5, 3, 6]))
    def wait(self, seconds):
        self.now += seconds
        self.saw(self.session.tick(now=self.now))

    @precondition(lambda self: self.session.state in (SessionState.V2, SessionState.LEGACY, SessionState.CLOSED))
    @rule(action=st.sampled_from(CommandAction))
    def command(self, action):
        self.session.command(Command(action, 5, "n", OPERATION_ID))

    @rule()
    def acknowledge(self):
        self.session.acknowledge(report_id="r", result=AckResult.IGNORED)

    @rule()
    def take(self):
        self.output += self.session.take_output()

    @invariant()
    def closes_at_most_once(self):
        assert self.closed == int(self.session.state is SessionState.CLOSED)

    def teardown(self):
        if hasattr(self, "session"):
            codes = {code for code, _ in sent(self.output + self.session.take_output())}
            assert not ({1, 2} & codes and {11, 13} & codes)


TestSessionModel = SessionModel.TestCase
TestSessionModel.settings = settings(max_examples=60, stateful_step_count=20, deadline=None)
